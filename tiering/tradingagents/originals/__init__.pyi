from .lock import lock_for_backup as lock_for_backup
from .lock import lock_originals as lock_originals
from .stores.ledger import followed_until as followed_until
