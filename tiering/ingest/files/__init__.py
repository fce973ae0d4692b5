"""Load CSV, Excel, JSON, Parquet and Feather files into the hot tier: `tiering load`.

Start with api.py. formats.py opens a file, matching.py and inference.py find out how to parse it using the pure rules
in plan/, reading.py parses it, validate.py checks every row, and feed.py and staging.py write to PostgreSQL.

Dates, separators, time zones and encodings can often be interpreted in two ways, and a wrong guess may go unnoticed for
years. The whole file is therefore read before any row is written. If the file's values leave an ambiguity, the file is
refused. The error shows both interpretations, and the option that selects one.

Each file is parsed at least twice. The encoding GB18030 is assumed only if the text has words typical of Chinese price
files, because Korean and Russian text has the same byte sequences.

Rejected alternatives:

- Encoding and date detectors (charset-normalizer, dateutil): they return the most likely interpretation and never
  report ambiguity.
- Rejecting every unknown column: most public files of bars have indicators or adjusted prices, and the user would need
  an option for each of those columns.
- A century window around today's date: the same file would load differently in another year.
- Arrow's streaming CSV reader: its read-ahead thread cannot be stopped, and aborts the interpreter when a rejected load
  exits.
- openpyxl: it is pure Python and cannot read `.xls`.
- PostgreSQL's date and time zone parsing: it reads `1/2/24` as a date in 2001, and `UTC+8` as eight hours west of UTC.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
