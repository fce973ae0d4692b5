"""The shipped policy with only some of its datasets, because most commands visit every dataset and store."""

import re

from tests.support.setups.installation import SHIPPED, Installation


def without_mongo(settings):
    """Return settings for tables only. Every command and every step would otherwise check MongoDB's owner."""
    return settings.model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None})


def shipped_policy_with(*names):
    """Return the text of the shipped policy without the other datasets, and without the sections that name them."""
    head, heading, datasets = SHIPPED.read_text().partition("\ndatasets:\n")
    head = re.sub(r"(?m)^(schedules|hot_windows|disaster_recovery):\n( .*\n)+", "", head)
    kept = [re.search(rf"(?m)^  {name}:\n(    .*\n)+", datasets)[0] for name in names]
    return head + heading + "".join(kept)


def write_policy(file, *names):
    """Write the shipped policy with only these datasets, and return the file's name."""
    file.write_text(shipped_policy_with(*names))
    return str(file)


class FewDatasets(Installation):
    """An installation of the named datasets. Its `set_policy` adds no others."""

    datasets = ()

    @classmethod
    def configured(cls, settings, directory, *datasets):
        site = super().configured(settings, directory)
        site.datasets = datasets or cls.datasets
        site.set_policy()
        return site

    @classmethod
    def on(cls, settings, directory, *datasets):
        site = cls.configured(settings, directory, *datasets)
        site.ok("install")
        return site

    @property
    def policy_file(self):
        return self.directory / "deployments" / "policies.yaml"

    def set_policy(self, *replacements):
        self.policy_file.parent.mkdir(exist_ok=True)
        write_policy(self.policy_file, *self.datasets)
        for old, new in replacements:
            self.edit_policy(old, new)

    def edit_policy(self, old, new):
        text = self.policy_file.read_text()
        assert old in text, old
        self.policy_file.write_text(text.replace(old, new))
