from .budget import record_wait as record_wait
from .kinds import read_table_profile as read_table_profile
from .lake_sample import size_documents as size_documents
from .lake_sample import size_table_rows as size_table_rows
from .reclaim import plan_shrink as plan_shrink
from .reclaim import read_usage as read_usage
from .reclaim import shrink_dataset as shrink_dataset
