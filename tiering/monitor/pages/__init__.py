"""The monitor's web pages. They are read-only, have no scripts, and load nothing from other hosts.

`site.py` has the routes, `sources.py` the data behind them, and `templates/` the HTML and the style sheet.

The pages show text that strangers wrote, so they have no scripts: Jinja2 escapes the text, and pygal (LGPL, unmodified)
draws SVG. Data is collected on request and reused for 20 times as long as that took, so pages that nobody opens cost
nothing. Their findings therefore send no notification; only alerts do.

Rejected alternatives:

- A JavaScript chart library: it needs vendored code or another host, and a policy that allows scripts.
- Matplotlib: a much larger dependency for a process that always runs.
- The full survey for the overview: it builds several Python objects per unit. Only a dataset's own page uses it.
"""
