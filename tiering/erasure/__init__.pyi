from . import api as api
from .id_list import parse_id_list as parse_id_list
from .request import run_erasure_request as run_erasure_request
from .stores.name_kernel import NameIndex as NameIndex
from .verification import ErasureProof as ErasureProof
