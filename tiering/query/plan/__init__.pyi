from .syntax import BadQuery as BadQuery
from .times import InexactTimes as InexactTimes
