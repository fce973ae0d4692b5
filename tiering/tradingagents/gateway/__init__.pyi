from . import api as api
from .rebuild import RebuildOptions as RebuildOptions
from .rescue import recall_later_originals as recall_later_originals
from .rescue import warn_of_later_originals as warn_of_later_originals
from .service import Gateway as Gateway
from .status import may_have_trimmed_documents as may_have_trimmed_documents
from .status import open_collector as open_collector
from .status import read_gateway_status as read_gateway_status
