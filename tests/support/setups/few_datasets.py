"""The shipped policy with only some of its datasets, because most commands visit every dataset of the policy."""

import re

from tests.support.setups.installation import SHIPPED, Installation


def keep_datasets(policy, *names):
    """Remove the other datasets from the text of a policy, and the sections that refer to them."""
    head, heading, datasets = policy.partition("\ndatasets:\n")
    head = re.sub(r"(?m)^(schedules|hot_windows|disaster_recovery):\n( .*\n)+", "", head)
    kept = [re.search(rf"(?m)^  {name}:\n(    .*\n)+", datasets)[0] for name in names]
    return head + heading + "".join(kept)


def write_policy(file, *names):
    """Write the shipped policy with only these datasets, and return the file's name."""
    file.write_text(keep_datasets(SHIPPED.read_text(), *names))
    return str(file)


def install_datasets(settings, directory, *names):
    """Return a new installation of these datasets. Its `set_policy` adds no others."""

    class SmallInstallation(Installation):
        def set_policy(self, *replacements):
            super().set_policy(*replacements)
            file = self.directory / "deployments" / "policies.yaml"
            file.write_text(keep_datasets(file.read_text(), *names))

    site = SmallInstallation.configured(settings, directory)
    site.ok("install")
    return site
