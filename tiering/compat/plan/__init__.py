"""The defaults that the policy files of earlier releases rely on."""
