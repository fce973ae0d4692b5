"""An installation with only some datasets of the shipped policy: most commands visit every dataset and store."""

import yaml

from tests.support.setups.installation import SHIPPED, Installation


def without_mongo(settings):
    return settings.model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None})


class FewDatasets(Installation):
    @classmethod
    def create(cls, settings, directory, *names):
        """Configure the named datasets. Nothing is installed."""
        site = cls.configured(settings, directory)
        policy = yaml.load(SHIPPED.read_text(), yaml.CSafeLoader)
        policy["datasets"] = {name: policy["datasets"][name] for name in names}
        for section in ("schedules", "disaster_recovery", "hot_windows"):  # they name the other datasets
            del policy[section]
        # `sweep_at_once` edits the section `sweep` as one line.
        site.policy_file.write_text(yaml.safe_dump(policy, sort_keys=False, default_flow_style=None))
        return site

    @classmethod
    def installed(cls, settings, directory, *names):
        site = cls.create(settings, directory, *names)
        site.ok("install")
        return site

    @property
    def policy_file(self):
        return self.directory / "deployments" / "policies.yaml"

    def edit_policy(self, old, new):
        text = self.policy_file.read_text()
        assert old in text, old
        self.policy_file.write_text(text.replace(old, new))
