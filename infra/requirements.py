"""Print the dependencies in pyproject.toml, for the image build: `python requirements.py [EXTRA,…]`."""

import sys
import tomllib

with open("pyproject.toml", "rb") as file:
    project = tomllib.load(file)["project"]
extras = [extra for extra in "".join(sys.argv[1:]).split(",") if extra]
lists = [project["dependencies"], *(project["optional-dependencies"][extra] for extra in extras)]
print(*(line for lines in lists for line in lines), sep="\n")
