"""Adapters that read metrics and facts from servers, and store alert silences."""
