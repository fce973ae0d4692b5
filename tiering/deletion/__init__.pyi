from .condition import DeleteCondition as DeleteCondition
from .condition import DocumentCondition as DocumentCondition
from .condition import build_condition as build_condition
from .repeat import repeat_delete as repeat_delete
from .stores.mongo import raw_id as raw_id
from .undo_selection import UndoSelection as UndoSelection
from .undo_selection import preview_undo as preview_undo
from .undo_selection import undo_selected as undo_selected
