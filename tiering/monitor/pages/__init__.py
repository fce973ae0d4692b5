"""The monitor's web pages. They are read-only, have no scripts, and load nothing from other hosts.

`site.py` has the routes, `sources.py` the data behind them, and `templates/` the HTML and the style sheet.

The pages show untrusted text, which is why they have no scripts. Jinja2 escapes the text, and pygal (LGPL, unmodified)
draws the charts as SVG. Data is collected only on request, and a page reloads after 20 times as long as that took, so
pages that nobody opens cost nothing. The problems that the pages find therefore send no notification; only alerts do.

Rejected alternatives:
- A JavaScript chart library. It needs vendored code or another host, and a security policy that allows scripts.
- Matplotlib. It is a much larger dependency for a process that always runs.
- Listing every time range in full detail for the overview. That builds several Python objects per time range, so only a
  dataset's own page does it.
"""
