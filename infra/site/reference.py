"""MkDocs hooks that generate the reference of the Python API and of the deployments, without importing the project."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import griffe
import yaml
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[2]
PUBLIC = (
    "tiering.access",
    "tiering.errors",
    "tiering.settings",
    "tiering.model",
    "tiering.model.results",
    "tiering.embedded.Stack",
    "tasks.public",
)
INTRODUCTION = """\
# Flows and their parameters

These are the deployments of the shipped policy; `tiering schedules` lists
[those of yours](../reference/policies.md#deployments-and-schedules). Import a flow by its entrypoint, or run it:

```sh
prefect deployment run 'hot-to-warm/market-data' --param dry_run=true --watch
```
"""


def on_config(config: MkDocsConfig) -> None:
    """Add the generated pages to the navigation."""
    config.nav.append({"Python API": [{name: f"api/{name}.md"} for name in PUBLIC]})
    config.nav.append("api/flows.md")


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Generate the pages."""
    for name in PUBLIC:
        content = f"::: {name}\n    options: {{heading_level: 1, inherited_members: {name == 'tiering.access'}}}\n"
        files.append(File.generated(config, f"api/{name}.md", content=content))
    handler = config.plugins["mkdocstrings"].get_handler("python")
    handler.collect("tiering", handler.get_options({}))  # it has the enums that parameters name
    publish_reexports(handler.collect("tiering.model", handler.get_options({})))
    flows = handler.collect("flows", handler.get_options({}))
    files.append(File.generated(config, "api/flows.md", content="\n".join(describe_flows(flows))))


def publish_reexports(module: griffe.Module) -> None:
    """Mark the names imported with `import X as X` as public. Griffe knows only `__all__`."""
    for node in ast.walk(ast.parse(module.source)):
        if isinstance(node, ast.alias) and node.asname == node.name:
            module.members[node.name].public = True


def describe_flows(package: griffe.Module) -> Iterator[str]:
    """Yield the lines of the page about every flow, with the deployments that prefect.yaml has of it."""
    deployments = yaml.safe_load((ROOT / "prefect.yaml").read_text(encoding="utf-8"))["deployments"]
    members = [member for module in package.modules.values() for member in module.members.values()]
    yield INTRODUCTION
    for flow in sorted(filter(_is_flow, members), key=lambda flow: flow.name):
        name = flow.name.replace("_", "-")
        yield f"\n## {name}\n\nEntrypoint: `{flow.path}`\n"
        yield from _describe_flow(flow)
        own = [deployment for deployment in deployments if deployment["entrypoint"] == flow.path]
        if own:
            yield "\n| Deployment | Sets |\n|---|---|"
        for deployment in own:
            values = [
                f"`{key}={value}`" for key, value in deployment.get("parameters", {}).items() if value is not None
            ]
            yield f"| `{name}/{deployment['name']}` | {', '.join(values)} |"


def _is_flow(member: griffe.Object | griffe.Alias) -> bool:
    decorators = member.decorators if isinstance(member, griffe.Function) else []
    return any(decorator.callable_path == "prefect.flow" for decorator in decorators)


def _describe_flow(flow: griffe.Function) -> Iterator[str]:
    meanings = {}
    for section in flow.docstring.parse("google"):
        if isinstance(section, griffe.DocstringSectionText):
            yield section.value
        elif isinstance(section, griffe.DocstringSectionParameters):
            meanings = {parameter.name: " ".join(parameter.description.split()) for parameter in section.value}
    if flow.parameters:
        yield "\n| Parameter | Type | Default | Meaning |\n|---|---|---|---|"
    for parameter in flow.parameters:
        default = "required" if parameter.required else f"`{_spell_out(parameter.default, flow)}`"
        accepted = _spell_out(parameter.annotation, flow)
        yield f"| `{parameter.name}` | `{accepted}` | {default} | {meanings[parameter.name]} |"


def _spell_out(expression: griffe.Expr | str, flow: griffe.Function) -> str:
    """Replace the project's enums and constants with their values, which are what a run is given."""
    if isinstance(expression, str):
        return expression
    if not isinstance(expression, griffe.ExprName | griffe.ExprAttribute):
        return "".join(_spell_out(part, flow) for part in expression.iterate(flat=False))
    if expression.canonical_path.startswith(("tiering.", "flows.")):
        named = flow.modules_collection[expression.canonical_path]
        if named.is_attribute:
            return str(named.value)
        if named.is_class and "StrEnum" in map(str, named.bases):
            return " | ".join(str(member.value) for member in named.attributes.values() if member.value)
    return str(expression)
