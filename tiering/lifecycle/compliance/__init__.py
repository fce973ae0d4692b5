"""Legal holds, the records of erasures, and the audit trail. All of them outlive a restore."""
