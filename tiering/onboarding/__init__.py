"""Start and stop tiering a database that already exists.

init.py inspects it and drafts a policy. uninstall.py removes what was installed, once lifecycle/untier/ has brought
the units back.
"""
