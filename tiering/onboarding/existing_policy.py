"""Add datasets to an existing policy file, or draft them again, for `tiering init`."""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path

from tiering import errors
from tiering.context import load_policies
from tiering.model import Dataset, Span
from tiering.onboarding.moved_datasets import read_moved_datasets
from tiering.onboarding.plan import additions
from tiering.onboarding.plan.candidates import CandidateFinding, MoveAge, TieringCandidate
from tiering.policy.reader import read_yaml
from tiering.process.files import replace_file


class ExistingPolicy:
    """The policy file that `tiering init --add-to` extends, with the data class and age for the new datasets."""

    def __init__(self, file: Path, class_name: str | None, older_than: Span | None = None) -> None:
        self._file = file
        try:
            self._content = file.read_bytes()
        except OSError as exc:
            hint = "Give --add-to the path of an existing policy file. To draft a new policy file, leave out --add-to."
            raise errors.BadArgument(additions.OPERATION, str(file), exc.strerror or "unreadable", hint) from exc
        self.policies = load_policies(file)
        self._text = self._content.decode()  # with its byte order mark and line endings
        self.kept_names: list[str] = []
        self._new_classes = {}
        if older_than is None:
            self.class_name, self.age = additions.choose_class(self._text, self.policies, class_name)
            return
        self.age = MoveAge(older_than)
        self.class_name, definition = additions.choose_class_for_age(self._text, self.policies, older_than)
        if all(policy.name != self.class_name for policy in self.policies.classes):
            self._new_classes[self.class_name] = definition

    @cached_property
    def _moved_names(self) -> set[str]:
        return read_moved_datasets()

    def may_redraft(self, dataset: Dataset) -> bool:
        """Return whether a dataset's entry may be replaced. If moved rows prevent that, add it to `kept_names`."""
        if any(
            member.root.name == dataset.name and member.name in self._moved_names for member in self.policies.datasets
        ):
            self.kept_names.append(dataset.name)
            return False
        return dataset.is_tiered and bool(dataset.table or dataset.collection)

    def add(self, candidates: Sequence[TieringCandidate]) -> list[str]:
        """Add the tables and collections that are ready for tiering to the policy file, and return their dataset names.

        Child tables are added with their parents. The earlier entries of a dataset that is drafted again, and of its
        children, are removed. An error leaves the file unchanged.
        """
        document = read_yaml(self._text)
        existing_entries = document.get("datasets") or {}
        roots = {dataset.name: dataset.root.name for dataset in self.policies.datasets}
        entries = {}
        for candidate in candidates:
            if not candidate.is_ready:
                continue
            candidate.entry["class"] = self.class_name
            candidate.findings = additions.apply_class_condition(candidate.findings, document.get(self.class_name))
            for member in candidate.family:
                if member.dataset in existing_entries:
                    member.findings += additions.compare_with_earlier(member.entry, existing_entries[member.dataset])
                else:
                    member.findings += additions.compare_with_namesake(member.entry, existing_entries)
                entries[member.dataset] = member.entry
            for name, root in roots.items():
                if root == candidate.dataset and name not in entries:
                    text = f"{name} is no longer its child, and was removed from the file"
                    candidate.findings.append(CandidateFinding(text, needs_decision=True))
        if entries:
            replaced = [name for name, root in roots.items() if name in entries or root in entries]
            text = additions.remove_entries(self._text, str(self._file), replaced)
            try:
                self._replace(additions.add_entries(text, str(self._file), entries, self._new_classes).encode())
            except OSError as exc:
                hint = "Make sure that the file and its directory are writable."
                raise errors.BadArgument(additions.OPERATION, str(self._file), exc.strerror or "failed", hint) from exc
        return list(entries)

    def _replace(self, content: bytes) -> None:
        path = self._file.resolve()  # a symbolic link stays one
        with ExitStack() as stack:
            # Of two commands at once, the second must see the first one's file, or it would drop those datasets.
            directory = os.open(path.parent, os.O_RDONLY)
            stack.callback(os.close, directory)
            fcntl.flock(directory, fcntl.LOCK_EX)
            with path.open("r+b") as old_file:  # for writing, because a rename would ignore that it is read-only
                if old_file.read() != self._content:
                    cause = "the file was changed by another program while this command was running"
                    raise errors.CommitConflict(additions.OPERATION, str(self._file), cause, "Run the command again.")
            status = path.stat()
            with replace_file(path, path.with_name(f".{path.name}.new")) as file:
                file.write(content)
                with suppress(PermissionError):  # workers may read it as another user; only root can keep the owner
                    os.fchown(file.fileno(), -1, status.st_gid)
                    os.fchown(file.fileno(), status.st_uid, -1)
                os.fchmod(file.fileno(), stat.S_IMODE(status.st_mode))
