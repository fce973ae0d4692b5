"""The calls that a store without versions, locks and storage classes must refuse."""

import hashlib
import io
from datetime import UTC, datetime

DATA = b"data"
SHA256 = hashlib.sha256(DATA).hexdigest()
KEY = f"lake/orders/year=2025/20250101-g1-{SHA256[:16]}.parquet"
NEEDS_S3 = {
    "lock": lambda store: store.lock(KEY, datetime.now(UTC)),
    "enable": lambda store: store.enable_object_lock(),
    "class": lambda store: store.change_class(KEY, "GLACIER_IR", ""),
    "put in class": lambda store: store.put_new("new", io.BytesIO(DATA), 4, SHA256, storage_class="STANDARD_IA"),
    "put over": lambda store: store.put_restored("new", io.BytesIO(DATA), 4, SHA256, None, may_lock=False, over=True),
}
