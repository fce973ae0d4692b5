from .candidates import SavingEstimate as SavingEstimate
from .candidates import TieringCandidate as TieringCandidate
from .candidates import estimate_saving as estimate_saving
from .draft import draft_policy as draft_policy
