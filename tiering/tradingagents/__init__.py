"""What only TradingAgents-CN needs: adoption of its database, the MongoDB gateway, and sample data."""
