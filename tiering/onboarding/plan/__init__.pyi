from .candidates import CandidateFinding as CandidateFinding
from .candidates import MoveAge as MoveAge
from .candidates import TieringCandidate as TieringCandidate
from .candidates import estimate_saving as estimate_saving
from .candidates import find_due_days as find_due_days
from .draft import draft_policy as draft_policy
from .request import DraftRequest as DraftRequest
