from .store import lock_originals as lock_originals
from .stores.ledger import followed_until as followed_until
