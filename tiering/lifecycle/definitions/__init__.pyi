from .check import count_dependent_units as count_dependent_units
from .check import find_orphaned_datasets as find_orphaned_datasets
from .check import find_refusal as find_refusal
from .check import require_definition as require_definition
from .check import require_free_names as require_free_names
from .pin import drop_companions as drop_companions
