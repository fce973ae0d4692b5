from .check import check_stubs as check_stubs
from .check import reconcile_stubs as reconcile_stubs
from .check import require_resolvable as require_resolvable
from .deletion import require_untrimmed as require_untrimmed
from .plan.comparison import REBUILD_HINT as REBUILD_HINT
from .plan.comparison import STATE_DATABASE as STATE_DATABASE
from .stores.server import count_trimmed as count_trimmed
from .stores.server import open_stubs as open_stubs
