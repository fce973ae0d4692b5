from .redis import RedisStore as RedisStore
