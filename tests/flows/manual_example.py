"""The example flow of docs/optional/your-prefect.md, with its input and output, exactly as the page prints them."""

import re

from tests.support.sources import ROOT

PAGE = (ROOT / "docs/optional/your-prefect.md").read_text(encoding="utf-8")
EXAMPLE, _, SHARE_NAMES = re.findall("```python\n(.*?)```", PAGE, re.DOTALL)
(BARS_CSV,) = re.findall("```csv\n(.*?)```", PAGE, re.DOTALL)
((COMMAND, PRINTED),) = re.findall(r"```console\n\$ python (.*?)\n(.*?)```", PAGE, re.DOTALL)
