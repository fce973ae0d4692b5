"""Code that inspects and queries restored database servers during a disaster recovery or a recovery test."""
