from .report import actions_of as actions_of
from .report import describe_incident as describe_incident
from .report import document_of as document_of
from .report import failure_codes as failure_codes
from .report import markdown_of as markdown_of
from .report import summarize_drill as summarize_drill
from .report import title_of as title_of
