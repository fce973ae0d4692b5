from .api import SeedScale as SeedScale
from .contents import TradingSampleData as TradingSampleData
from .removal import remove_samples as remove_samples
from .result import SeedResult as SeedResult
