"""The manual agrees with the code, and its links work."""

import re
from configparser import ConfigParser
from itertools import pairwise
from pathlib import Path

from markdown import markdown
from markdown_it import MarkdownIt

from infra.site import commands_page, settings_page
from infra.site.pages import adapt_layout
from tiering.settings import RecoverySettings

ROOT = Path(__file__).parents[1]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
ELSEWHERE = {"TIERING_STACK_DIR", "TIERING_FORK_SERVER"}
"""Read by processes that have no settings yet when they start."""


def test_settings_reference_is_up_to_date():
    assert settings_page.PAGE.read_text(encoding="utf-8") == settings_page.render(), "run `make docs`"


def test_settings_reference_lists_every_setting_once():
    listed = re.findall(r"^### `(TIERING_\w+)`", settings_page.render(), re.MULTILINE)
    names = settings_page.FIELDS.keys() | RecoverySettings.model_fields.keys()
    variables = {f"TIERING_{name.upper()}" for name in names} | ELSEWHERE
    assert sorted(listed) == sorted(variables), "each field must match one `<!-- settings: … -->` line of the page"


def test_command_reference_is_up_to_date():
    assert commands_page.PAGE.read_text(encoding="utf-8") == commands_page.render(), "run `make docs`"


def test_each_answer_in_the_table_of_topics_names_one_package_and_a_file_in_it():
    text = (ROOT / "docs/internals/code.md").read_text()
    rows = [line for line in text[text.index("## Where do I change") :].splitlines() if line.startswith("| ")][1:]
    answers = [re.fullmatch(r"\| [^|]+ \| `(\w+|tiering/\w+)` \| `([^`]+)` \|", row) for row in rows]
    assert answers
    assert all(answers), rows
    assert not [answer[0] for answer in answers if not (ROOT / answer[1] / answer[2]).is_file()]


def commands_in(*pages):
    text = "".join((ROOT / page).read_text(encoding="utf-8") for page in pages)
    blocks = "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))
    return [line.partition(" #")[0].strip() for line in blocks.splitlines()]


def test_the_platforms_first_page_has_the_commands_of_its_guides_also_in_chinese():
    commands = commands_in("docs/tradingagents/start.md")
    assert commands_in("README.zh-CN.md") == [*commands_in("README.md")[:2], *commands]
    in_guides = commands_in("docs/tradingagents/compose.md", "docs/tradingagents/adopting.md")
    assert set(commands) - set(in_guides) == {"pip install '.[embedded]'"}


def console_commands_in(page):
    blocks = "".join(re.findall(r"```console\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL))
    return [line.partition(" #")[0].strip() for line in blocks.splitlines() if line.startswith("$ ")]


def test_the_chinese_readme_has_the_commands_of_the_readmes_example():
    commands = console_commands_in("README.md")
    assert commands
    assert console_commands_in("README.zh-CN.md") == commands


def headings(page):
    text = re.sub("```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    return re.findall("^#+ (.+)", text, re.MULTILINE)


def test_links_and_their_anchors_exist():
    broken = []
    for page in PAGES:
        for path, anchor in re.findall(r"]\((?!https?:|mailto:)([^)#\s]*)#?([^)\s]*)\)", page.read_text("utf-8")):
            target = page.parent / path if path else page
            if not target.exists():
                broken.append(f"{page.name}: {path}")
            elif anchor and anchor not in {
                re.sub(r"[^\w -]", "", h.lower()).replace(" ", "-") for h in headings(target)
            }:
                broken.append(f"{page.name}: {path}#{anchor}")
    assert not broken


def test_every_page_is_in_an_index():
    def is_listed(page):
        index = page.parent if page.parent.name in {"decisions", "runbooks"} else ROOT / "docs"
        return f"]({page.relative_to(index)})" in (index / "README.md").read_text(encoding="utf-8")

    assert not [page for page in ROOT.glob("docs/**/*.md") if page.name != "README.md" and not is_listed(page)]


def test_only_the_upgrade_page_names_commits():
    commit = re.compile(r"(?<![\w./\"-])(?=\d*[a-f])(?=[a-f]*\d)(?:[0-9a-f]{7,10}|[0-9a-f]{40})(?![\w-])")
    naming = [page.name for page in PAGES if commit.search(page.read_text(encoding="utf-8"))]
    assert naming == ["upgrading.md"], "name the release instead"


def test_contributing_draws_every_package_in_the_enforced_order():
    picture = (ROOT / "CONTRIBUTING.md").read_text().split("─ tiering/")[1].split("```")[0]
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter")
    layers = contracts["importlinter:contract:layers"]["layers"].split()
    assert re.findall(r"(\w+)/", picture) == [name for name in layers if (ROOT / "tiering" / name).is_dir()]


def test_the_site_finds_the_blocks_that_github_finds():
    page = "Steps:\n1. Run:\n   ```sh\n   a\n   ```\n2. Then:\n   - b\n\nSee:\n| x |\n|---|\n| `c \\| d` |\n"
    on_site = markdown(adapt_layout(page), extensions=["tables", "sane_lists", "pymdownx.superfences"])
    on_github = MarkdownIt().enable("table").render(page)
    blocks = re.compile(r"</?(?:ol|ul|li|pre|td)|c \| d")
    assert blocks.findall(on_site) == blocks.findall(on_github)


def test_each_page_of_the_handbook_leads_to_the_next():
    names = re.findall(r"]\(handbook/(.+?)\)", (ROOT / "docs/README.md").read_text(encoding="utf-8"))
    assert len(names) > 20
    for name, next_name in pairwise(names):
        assert (ROOT / "docs/handbook" / name).read_text(encoding="utf-8").endswith(f"]({next_name})\n")
