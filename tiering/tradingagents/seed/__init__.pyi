from .contents import TradingSampleData as TradingSampleData
