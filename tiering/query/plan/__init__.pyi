from .syntax import BadQuery as BadQuery
