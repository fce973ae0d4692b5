from . import api as api
from .redis import RedisStore as RedisStore
