"""The CSS style sheet for the data quality reports (Great Expectations' "Data Docs").

The style sheet defines the Bootstrap and Font Awesome classes that appear in the HTML of the reports.
"""

from __future__ import annotations

STYLE = """
@font-face{font-family:HKGrotesk;src:url(regular.otf)}
@font-face{font-family:HKGrotesk;font-weight:600 700;src:url(bold.otf)}
:root{color-scheme:light dark;--edge:#8885;--panel:#8882;--link:#0062cc;--bad:#c82333;--good:#1e7e34;--warn:#b45309}
@media(prefers-color-scheme:dark){:root{--link:#7aa2f7;--bad:#ff7b86;--good:#9ece6a;--warn:#e0af68}}
body{font:16px/1.5 HKGrotesk,system-ui,sans-serif;margin:0}
a{color:var(--link);text-decoration:none}a:hover{text-decoration:underline}
header{display:flex;flex-wrap:wrap;align-items:center;gap:.6rem;padding:.6rem 2rem;border-bottom:1px solid var(--edge)}
header img{height:2.2rem;margin-right:.6rem}header>:last-child{margin-left:auto}
.page{display:grid;grid-template-columns:14rem minmax(0,1fr);gap:2rem;padding:1.5rem 2rem}
@media(max-width:50rem){.page{grid-template-columns:minmax(0,1fr);padding:1rem}}
h1{font-size:1.5rem;line-height:1.2;margin:0 0 1rem}h5,h6{font-size:1rem;margin:.8rem 0 .2rem}
h2{font-size:1.2rem;margin:0 0 .6rem;padding:.6rem 1rem;border-radius:.25rem;background:var(--panel)}
h2,nav,.results>tbody>tr>td,.badge{overflow-wrap:anywhere}
nav ul{list-style:none;margin:0 0 1rem;padding:0}nav li{padding:.15rem 0}
section{margin-bottom:2rem}section li{padding:.4rem 0;border-bottom:1px solid var(--edge)}
p{margin:.3rem 0}.note{padding:.5rem 1rem;margin:.6rem 0;border-left:.3rem solid var(--warn);background:var(--panel)}
.scroll{overflow-x:auto}table{border-collapse:collapse}.wide,.results{width:100%}
th,td{padding:.35rem .7rem;text-align:left;vertical-align:top;border-bottom:1px solid var(--edge)}
.results{table-layout:fixed}.results>thead th:first-child{width:3.5rem}.results>thead th:last-child{width:11rem}
.results table{margin-top:.5rem;font-size:.9rem;overflow-wrap:normal}
.results table :is(th,td){border:1px solid var(--edge);padding:.2rem .5rem}
.results table .value{white-space:pre}
.value,code{white-space:pre-wrap}strong{display:block;margin-top:.5rem}summary{cursor:pointer;color:var(--link)}
.badge{padding:.1em .4em;border-radius:.25rem;font-size:.85em;font-weight:600;color:#fff;background:#6c757d}
.badge-primary{background:#0062cc}.badge-danger{background:#c82333}.badge-warning{background:#b45309}
.text-danger,.quarantined,.failed{color:var(--bad)}.text-success,.passed{color:var(--good)}
.text-warning,.forced{color:var(--warn)}.text-muted{opacity:.72}
.fas{font:700 1.1em system-ui,sans-serif}.fa-check-circle::before{content:"\\2713"}.fa-times::before{content:"\\2717"}
.fa-exclamation-triangle::before{content:"!"}.fa-comment::before{content:"Notes";font:1rem HKGrotesk,sans-serif}
"""
