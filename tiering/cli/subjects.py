"""Let every command accept a dataset or a store either as an option or as an argument.

For example, `tiering plan --dataset orders` and `tiering plan orders` are equivalent. Each command declares only one of
the two forms, and this module rewrites the other form before parsing.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

import typer
from typer.core import TyperCommand

from tiering.cli.lifecycle.transitions import SHOWN_TRANSITIONS
from tiering.errors import TieringError

OPTIONS = ("--dataset", "--store")
_OPTION_OF_ARGUMENT = {"dataset": "--dataset", "subject": "--dataset", "table": "--dataset", "store": "--store"}


class SubjectCommand(TyperCommand):
    """A Typer command that accepts `--dataset NAME` and `--store NAME` either as options or as positional arguments."""

    def __init__(self, *args: Any, **attributes: Any) -> None:
        super().__init__(*args, **attributes)
        self._arguments: list[Any] = [p for p in self.params if p.param_type_name == "argument"]
        options: list[Any] = [p for p in self.params if p.param_type_name == "option"]
        self._value_options = {word for option in options if not option.is_flag for word in option.opts}
        self._positions: dict[str, int] = {}
        for position, argument in enumerate(self._arguments):
            # The `unit` of `release` may be a whole dataset, unlike that of other commands.
            option = "--dataset" if self.name == "release" else _OPTION_OF_ARGUMENT.get(argument.name)
            if option and option not in self._value_options:
                self._positions[option] = position
                argument.help += f" You can write this argument as the option {option} instead."

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the command line, accepting the dataset or store as either an option or an argument."""
        return super().parse_args(ctx, self._respell(args))

    def _respell(self, words: list[str]) -> list[str]:
        """Rewrite the dataset or store in `words` as an option or an argument, whichever the command declares.

        If it is given twice, the parser still reports an error.
        """
        options, arguments = self._split(words)
        if any(len(option) == 1 and option[0] in self._value_options for option in options):
            return words  # a value is missing
        option_words = []
        for name, *value in options:
            if name not in self._positions:
                option_words += [name, *value]
            elif value:
                arguments.insert(self._positions[name], value[0])
            else:
                raise typer.BadParameter("this option needs a name", param_hint=name)
        unused_options = self._value_options.intersection(OPTIONS).difference(option[0] for option in options)
        # After `load FILE…` or `verify [ID]`, a bare name could be either.
        has_fixed_arguments = all(argument.required and argument.nargs == 1 for argument in self._arguments)
        argument_count = len(self._arguments)
        if self.name == "run":  # its only argument is optional, but is one of a few words
            has_fixed_arguments = True
            if len(arguments) == 1 and arguments[0] not in SHOWN_TRANSITIONS and _is_dataset(arguments[0]):
                argument_count = 0
        if len(unused_options) == 1 and has_fixed_arguments and len(arguments) == argument_count + 1:
            option_words += [*unused_options, arguments.pop()]
        return [*option_words, "--", *arguments] if arguments else option_words

    def _split(self, words: list[str]) -> tuple[list[list[str]], list[str]]:
        """Split a command line into its options, each grouped with its value, and its positional arguments."""
        options = []
        arguments: list[str] = []
        remaining = iter(words)
        for word in remaining:
            name, equals, value = word.partition("=")
            if word == "--":
                arguments += remaining
            elif name in self._value_options or name in self._positions:
                options.append([name, value] if equals else [name, *islice(remaining, 1)])
            elif word.startswith("-") and word != "-":
                options.append([word])
            else:
                arguments.append(word)
        return options, arguments


def _is_dataset(name: str) -> bool:
    from tiering.context import load_policies
    from tiering.settings import configured_policies

    try:
        return load_policies(configured_policies()).dataset(name) is not None
    except TieringError:
        return False


def accept_both_forms(app: typer.Typer) -> None:
    """Let every command in `app`, including subgroups, accept its dataset or store as an option or as an argument."""
    for command in app.registered_commands:
        command.cls = SubjectCommand
    for group in app.registered_groups:
        if group.typer_instance:
            accept_both_forms(group.typer_instance)
