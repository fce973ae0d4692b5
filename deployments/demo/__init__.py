"""The demo that `make demo` runs. story.py starts its servers, tour.py is the short demo, and full.py the long one."""
