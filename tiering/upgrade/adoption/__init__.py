"""Correct the rows that earlier releases converted wrongly from TradingAgents-CN (`tiering adopt rederive`)."""
