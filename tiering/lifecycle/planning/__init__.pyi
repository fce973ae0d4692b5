from .placement import AppliedPlacement as AppliedPlacement
from .placement import place_dataset as place_dataset
from .survey import list_remaining_units as list_remaining_units
from .survey import read_active_pins as read_active_pins
from .survey import read_grid as read_grid
from .survey import require_dataset as require_dataset
from .survey import survey_dataset as survey_dataset
from .survey import survey_hot_table as survey_hot_table
