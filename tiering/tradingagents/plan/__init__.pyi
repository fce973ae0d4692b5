from .originals import ORIGINALS as ORIGINALS
from .originals import is_originals as is_originals
