"""The stack does not replace a user's own URLs in `.env`."""

from __future__ import annotations

import os
import socket

import pytest

from deployments.runtime.stack_secrets import choose_secrets
from tests.support.commands import run_in_process
from tiering.embedded import Stack, find_given_services
from tiering.regions.embedded import resume_servers

OWN_LINES = [
    "TIERING_HOT_PG_URL=postgresql://tiering:secret@127.0.0.1:5432/shop",
    "TIERING_WARM_PG_URL=postgresql://owner:secret@db.invalid/shop",
    "TIERING_HOT_MONGO_URL=mongodb://127.0.0.1:27017/shop",
    "TIERING_REDIS_URL=redis://cache.invalid/0",
    "TIERING_S3_URL=https://s3.invalid",
    "TIERING_S3_ACCESS_KEY=mine",
    "TIERING_S3_SECRET_KEY=secret",
    "TIERING_LAKE_BUCKET=my-lake",
]


def test_stack_up_keeps_own_urls_and_starts_no_server_for_them(tmp_path):
    lines = [line.replace("127.0.0.1", "db.invalid") for line in OWN_LINES]
    (tmp_path / ".env").write_text("\n".join(lines))
    stack = Stack(tmp_path / ".stack")
    try:
        done = run_in_process(dict(os.environ), tmp_path, "stack", "up")
        assert done.returncode == 0, done.stderr
        assert (tmp_path / ".env").read_text().splitlines()[: len(lines)] == lines
        assert not stack.state.processes()
    finally:
        stack.down()


def test_own_urls_on_this_machine_and_their_keys_are_kept(tmp_path):
    env = tmp_path / ".env"
    env.write_text("\n".join(OWN_LINES))
    stack = Stack(tmp_path / ".stack")
    stack.write_env(env, given=find_given_services(stack.directory, env))
    assert env.read_text().splitlines()[: len(OWN_LINES)] == OWN_LINES


@pytest.mark.parametrize(("access_key", "lake"), [("mine", "tiering-lake"), ("tiering", "my-lake")])
def test_own_s3_on_a_port_that_a_stack_could_have_is_kept(tmp_path, access_key, lake):
    env = tmp_path / ".env"
    text = f"TIERING_S3_URL=http://127.0.0.1:30900\nTIERING_S3_ACCESS_KEY={access_key}\nTIERING_LAKE_BUCKET={lake}\n"
    env.write_text(text)
    stack = Stack(tmp_path / ".stack")
    stack.write_env(env, given=find_given_services(stack.directory, env))
    assert env.read_text().startswith(text)


@pytest.mark.parametrize(("writer", "copy_count"), [(".stack", 0), ("deleted", 1)])
def test_only_the_urls_of_another_stack_are_saved_and_reported(tmp_path, writer, copy_count):
    env = tmp_path / ".env"
    Stack(tmp_path / writer).write_env(env)
    former_text = env.read_text()
    reports = []
    stack = Stack(tmp_path / ".stack", report=lambda _, text: reports.append(text))
    assert not find_given_services(stack.directory, env)
    stack.write_env(env)
    assert [copy.read_text() for copy in stack.directory.glob("*.env")] == [former_text] * copy_count
    assert len(reports) == copy_count


@pytest.mark.slow
def test_server_with_a_port_from_a_rebuild_is_the_stacks_own(tmp_path, monkeypatch):
    """A rebuild keeps the former ports, which may be outside the stack's range."""
    monkeypatch.chdir(tmp_path)
    env = tmp_path / ".env"
    stack = Stack(tmp_path / ".stack", ["postgres"])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        free_port = listener.getsockname()[1]
    port = stack.state.port("postgres", preferred=free_port)
    try:
        stack.up()
        stack.write_env(env)
        assert "postgres" in choose_secrets([], stack.directory)
        stack.stop("postgres")
        with socket.create_server(("127.0.0.1", port)):
            assert resume_servers(stack, ["postgres"], env, lambda *_: None)
        assert stack.postgres.url("trading") in env.read_text()
    finally:
        stack.down()
