from .api import SeedScale as SeedScale
from .contents import TradingSampleData as TradingSampleData
from .result import SeedResult as SeedResult
