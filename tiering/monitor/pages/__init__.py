"""The monitor's web pages. The pages are read-only, have no scripts, and load nothing from other hosts.

`site.py` routes the requests, `sources.py` collects the data, and `templates/` has the HTML and the style sheet.

The pages have no scripts because they show untrusted text. Jinja2 escapes the text, and pygal (LGPL, unmodified) draws
the charts as SVG.

Data is collected only when a page is requested, so a page that nobody opens costs nothing. An open page waits 20 times
as long as the collection took before it reloads. A problem that only a page detects sends no notification, because
notifications come only from alerts.

Rejected alternatives:
- A JavaScript chart library. It needs vendored code or another host, and a security policy that allows scripts.
- Matplotlib. It is a much larger dependency for a process that always runs.
- Listing every time range in full detail for the overview. That builds several Python objects per time range, so only a
  dataset's own page has such a list.
"""
