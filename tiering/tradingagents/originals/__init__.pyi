from .lock import lock_for_backup as lock_for_backup
from .lock import wait_for_adoption as wait_for_adoption
from .stores.ledger import followed_until as followed_until
