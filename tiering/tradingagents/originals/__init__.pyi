from .stores.ledger import followed_until as followed_until
