"""Difficult text through every output that needs no server: unchanged as data, and harmless when displayed."""

from __future__ import annotations

import email
import email.policy
import html
import json
import logging
import re
import secrets
import threading
from base64 import b64encode
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path

import pyarrow as pa
import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from pydantic import SecretStr

from deployments.runtime.services import SupervisedService
from tests.support.difficult import HALF, NUL, TEXTS, acting, covers, demand_harmless, squeezed
from tests.support.directory_objects import DirectoryObjects
from tests.support.monitor_login import LOGIN, read_page
from tests.support.servers.receivers import http_receiver, mail_receiver
from tests.text.outputs import NOON, drill_report, terminal
from tiering import errors
from tiering.access.metrics import ClientMetrics
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.cli import embedded, output
from tiering.cli.common import run_in_foreground
from tiering.erasure.plan import certificate_text
from tiering.ingest.files.formats import open_sheets
from tiering.lifecycle import saved_plans
from tiering.model.backup import StoreName
from tiering.model.text import lines, one_line
from tiering.model.watched import Series
from tiering.monitor.api import Monitor
from tiering.monitor.plan.alerts import evaluate_rules
from tiering.monitor.plan.notices import Notification
from tiering.monitor.plan.state import MonitorState
from tiering.monitor.polling import Poller
from tiering.monitor.web import MonitorServer
from tiering.policy.parser import parse_policies
from tiering.process.service import Reporter, Service
from tiering.query.export import files
from tiering.recovery import evidence
from tiering.recovery.notify import Notice, send_notification
from tiering.recovery.plan.report import markdown_of, summarize_drill
from tiering.recovery.recover import RecoveryPlan, RecoveryStep

each = pytest.mark.parametrize("text", [*TEXTS.values(), NUL, HALF], ids=[*TEXTS, "NUL", "half a character"])


def error(text: str) -> errors.TieringError:
    return errors.NotFound(text, text, text, text)


# -- terminals -----------------------------------------------------------------------------------------------------


@each
@covers("tiering/cli/output.py:emit", "tiering/cli/table.py:print_tables")
def test_tables_and_json_preserve_text(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    table = output.Table(text, [text], [[text]])
    output.emit(None, False, table)
    shown = capsys.readouterr().out
    assert not acting(shown)
    assert squeezed(lines(text)) in squeezed(shown)
    output.emit({"it": text, text: 1}, True)
    told = capsys.readouterr().out
    assert told.encode().count(b"\n") == 1
    assert json.loads(told) == {"it": text, text: 1}


@each
@covers("tiering/cli/output.py:print_error", "tiering/cli/output.py:note", "tiering/cli/output.py:print_text")
def test_errors_and_notes_stay_text(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    output.print_error(error(text), True)
    told = capsys.readouterr()
    assert told.err.count("\n") == 1
    assert not acting(told.err)
    fields = json.loads(told.out)["error"]
    assert (fields["operation"], fields["subject"], fields["cause"], fields["hint"]) == (text,) * 4
    output.note(text)
    output.print_text(text)
    told = capsys.readouterr()
    assert told.out == told.err == lines(text) + "\n"
    assert not acting(told.out)


class Talker(Service):
    """A service that reports external text, and exits once its status was read."""

    def __init__(self, text: str, tell: Reporter = lambda text: None) -> None:
        self.text = text
        self.tell = tell
        self.seen = threading.Event()

    def run(self, stop: threading.Event) -> None:
        self.tell(self.text)
        if stop.is_set():
            return
        self.seen.wait()

    def status(self) -> str:
        self.seen.set()
        return self.text

    def result(self) -> dict[str, object]:
        return {}


@covers(
    "tiering/cli/output.py:progress",
    "tiering/cli/embedded.py:show_progress",
    "tiering/cli/embedded.py:report",
    "tiering/cli/common.py:_show_status",
)
def test_progress_output_is_escaped() -> None:
    text = " ".join(text for text in TEXTS.values() if len(text) < 200)
    with terminal() as written:
        with output.progress(text) as advance:
            advance(1, text)
        with embedded.show_progress() as report:
            report("server", text)
            report("notice", text)
        run_in_foreground(Talker(text))
    shown = b"".join(written)
    assert b"egnp.exe" in shown or b"gnp.exe" in shown
    for acts in (b"\x1b]0;", b"\x1b[31mred", b"\x07", b"\x1b]8;", "\u202e".encode(), "\u2028".encode()):
        assert acts not in shown, acts


# -- logs ----------------------------------------------------------------------------------------------------------


@each
@covers("tiering/cli/output.py:prepare_logging", "tiering/model/text.py:log_record")
def test_log_record_stays_on_one_line(text: str) -> None:
    handlers = logging.root.handlers[:]
    factory = logging.getLogRecordFactory()
    written = StringIO()
    logging.root.handlers.clear()
    try:
        with redirect_stderr(written):
            output.prepare_logging()
            log = logging.getLogger("tiering.text")
            log.warning("%s and %d", text, 1)
            first = written.getvalue()
            try:
                raise error(text) from ValueError(text)
            except errors.NotFound:
                log.exception("it failed")
    finally:
        logging.root.handlers[:] = handlers
        logging.setLogRecordFactory(factory)
    assert first == f"WARNING tiering.text: {one_line(text.replace(chr(10), ' '))} and 1\n"
    assert "ValueError: " in written.getvalue()
    assert not acting(written.getvalue())


@each
@covers("deployments/runtime/services.py:_log")
def test_service_log_is_escaped(text: str, tmp_path: Path) -> None:
    stop = threading.Event()

    def make(_: str, tell: Reporter) -> Service:
        stop.set()
        return Talker(text, tell)

    SupervisedService("talker", make, tmp_path / "log").run(stop)
    written = (tmp_path / "log").read_text(encoding="utf-8")
    assert lines(text) in written
    assert not acting(written)


# -- mails, notices, reports, certificates -------------------------------------------------------------------------


@pytest.mark.slow
@covers("tiering/recovery/notify.py:send_to_channels")
def test_notifications_and_mails_are_escaped() -> None:
    with http_receiver() as (http, posts), mail_receiver() as (smtp, mails):
        urls = f"json://127.0.0.1:{http}/hook\nmailto://127.0.0.1:{smtp}?from=a@{'x.test'}&to=b@x.test&mode=insecure"
        for text in TEXTS.values():
            assert not [
                told.problem
                for told in send_notification(SecretStr(urls), Notice(text[:200], text, True))
                if told.problem
            ]
    for text, post, mail in zip(TEXTS.values(), posts, mails, strict=True):
        assert post["title"].strip() == one_line(text[:200]).strip()
        assert squeezed(post["message"]) == squeezed(lines(text))
        assert not acting(post["title"] + post["message"])
        message = email.message_from_string(mail, policy=email.policy.default)
        (part,) = [part for part in message.walk() if not part.is_multipart()]
        assert part.get_content_type() == "text/plain"
        assert squeezed(lines(text)) in squeezed(part.get_content())
        assert squeezed(message["Subject"]) == squeezed(one_line(text[:200]))
        assert message["To"] == "b@x.test"


@each
@covers("tiering/recovery/plan/report.py:markdown_of")
def test_drill_report_is_escaped(text: str) -> None:
    report = drill_report(text)
    demand_harmless(markdown_of(report, [("json", text)], "evidence/1.json"), text)
    assert text in summarize_drill(report)


@each
@covers("tiering/recovery/recover.py:markdown")
def test_recovery_plan_is_escaped(text: str) -> None:
    plan = RecoveryPlan(NOON, (RecoveryStep(StoreName.MONGODB, "main", text, text, "b1"),))
    demand_harmless(plan.markdown, text)


@each
@covers("tiering/erasure/plan.py:certificate_text")
def test_text_adds_no_lines_to_a_certificate(text: str) -> None:
    place = {"store": "hot", "place": text, "row_count": 1, "state": "KEPT", "details": {"reason": text}}
    proof = {"objects": 1, "tables": 1, "collections": 1, "keys": 1, "hits": [{"place": text, "text": text}]}
    fields = dict.fromkeys(("erasure_id", "subject_hash", "asked_by", "reason", "opened_at", "closed_at"), text)
    told = certificate_text(fields | {"places": [place], "proof": proof, "out_of_reach": []})
    assert not acting(told)
    assert f"reason: {one_line(text)}\n" in told
    plain = certificate_text(
        dict.fromkeys(fields, "a")
        | {"places": [place | {"place": "a", "details": {"reason": "a"}}]}
        | {"proof": proof | {"hits": [{"place": "a", "text": "a"}]}, "out_of_reach": []}
    )
    assert told.count("\n") == plain.count("\n")


# -- the monitor ---------------------------------------------------------------------------------------------------


@covers("tiering/monitor/web.py:_answer", "tiering/monitor/web.py:do_GET")
def test_monitor_page_and_metrics_are_escaped() -> None:
    """Replica names, for example, are external text."""
    rounds = Poller([])
    values = {Series("replication_lag", text): 400.0 for text in TEXTS.values()}
    rounds.state = MonitorState(
        1.0, values, evaluate_rules(evaluate_rules({}, values, 0.0), values, 100.0), {}, dict.fromkeys(TEXTS, 1.0), True
    )
    with MonitorServer("127.0.0.1:0", rounds, LOGIN) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page, numbers = (read_page(f"http://127.0.0.1:{server.server_port}{path}") for path in ("/", "/metrics"))
        server.shutdown()
    assert not re.findall(r'<(?:img|script)\b|href="(?![#.])', page)
    assert not acting(page)
    shown = squeezed(html.unescape(re.sub(r"<[^>]*>", "", page)))
    assert not [text for text in TEXTS.values() if squeezed(one_line(text)) not in shown]
    families = {family.name: family for family in text_string_to_metric_families(numbers)}
    assert {sample.labels["replica"] for sample in families["tiering_replication_lag"].samples} == {*TEXTS.values()}


@pytest.mark.slow
@covers("tiering/monitor/api.py:_notify", "tiering/monitor/outbox.py:_save")
def test_alert_notification_is_escaped(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TIERING_MONITOR_FILE", str(tmp_path / "monitor.npz"))
    monkeypatch.setenv("TIERING_S3_URL", "http://127.0.0.1:1")
    for name in ("HOT_PG_URL", "WARM_PG_URL"):
        monkeypatch.setenv(f"TIERING_{name}", "postgresql://u@127.0.0.1:1/x")
    with http_receiver() as (http, posts):
        monkeypatch.setenv("TIERING_NOTIFY_URLS", f"json://127.0.0.1:{http}/hook")
        told: list[str] = []
        for text in TEXTS.values():
            values = {Series("silence", text): 400.0}
            state = MonitorState(
                0.0, values, evaluate_rules({}, values, 0.0), {}, {}, True, (), dict.fromkeys(values, text)
            )
            Monitor(told.append)._notify(Notification((("StoreSilent", text),)), state)
            Monitor(told.append).deliver(0.0)  # after a restart
    assert len(told) == len(posts) == len(TEXTS)
    for text, post in zip(TEXTS.values(), posts, strict=True):
        assert squeezed(lines(text)) in squeezed(post["message"])
        assert not acting(post["title"] + post["message"])


# -- files ---------------------------------------------------------------------------------------------------------


@covers("tiering/query/export/files.py:_write_delimited")
def test_a_csv_export_is_loaded_again_as_it_was(tmp_path: Path) -> None:
    export_and_load("rows.csv", tmp_path)


@covers("tiering/query/export/files.py:_write_parquet")
def test_a_parquet_export_is_loaded_again_as_it_was(tmp_path: Path) -> None:
    export_and_load("rows.parquet", tmp_path)


def export_and_load(name: str, tmp_path: Path) -> None:
    """Formulas too, with --raw."""
    texts = [*TEXTS.values(), NUL, "", None, *TEXTS.values()]
    answer = pa.table({"symbol": texts, "source": texts[::-1]})
    files.write_file(answer, tmp_path / name, files.ExportFormat(name.removeprefix("rows."), is_raw=True))
    (sheet,) = open_sheets(tmp_path / name)
    read = pa.Table.from_batches([batch for _, batch in sheet.batches(len(sheet.head[:1]), 2)])
    assert read.to_pydict() == {"0": texts, "1": texts[::-1]}
    assert (tmp_path / name).stat().st_mode & 0o077 == 0
    assert [file.name for file in tmp_path.iterdir()] == [name]


def test_value_that_csv_cannot_represent_is_refused(tmp_path: Path) -> None:
    with pytest.raises(errors.BadArgument, match="does not support a column"):
        files.write_file(pa.table({"a": [[1]]}), tmp_path / "rows.csv", files.ExportFormat())
    assert not list(tmp_path.iterdir())


@covers("tiering/lifecycle/saved_plans.py:write_plan", "tiering/recovery/evidence.py:store_record")
def test_saved_plans_and_evidence_preserve_text(tmp_path: Path) -> None:
    saved_plans.write_plan(TEXTS | {"it": HALF}, tmp_path / "plan.json")
    assert json.loads((tmp_path / "plan.json").read_text(encoding="utf-8")) == TEXTS | {"it": HALF}
    key = Keyring(SecretStr(b64encode(secrets.token_bytes(32)).decode()))
    signer = evidence.EvidenceSigner.from_secret(secrets.token_bytes(32))
    evidence.store_record(
        Vault(DirectoryObjects(tmp_path / "bucket"), key), signer, "one", TEXTS, tmp_path / "one.json"
    )
    assert evidence.verify_evidence_record((tmp_path / "one.json").read_bytes(), [signer.public_key]) == TEXTS


# -- metrics, policies ---------------------------------------------------------------------------------------------


@covers("tiering/access/metrics.py:__init__")
def test_metric_label_preserves_text() -> None:
    metrics = ClientMetrics()
    texts = [text for text in TEXTS.values() if "\r" not in text and "\u2028" not in text]
    for text in texts:
        metrics.reads.labels(text, "hit").inc()
    families = text_string_to_metric_families(generate_latest(metrics.registry).decode())
    found = {sample.labels["kind"] for family in families for sample in family.samples if "kind" in sample.labels}
    assert found == set(texts)


@each
@covers("tiering/errors.py:__str__")
def test_policy_error_is_escaped(text: str) -> None:
    for document in (
        {text: {"hot_to_warm": "1d", "retention": "5y"}},
        {"news_data": {"hot_to_warm": text, "retention": "5y"}},
        {"news_data": {text: "1d", "retention": "5y"}},
    ):
        with pytest.raises(errors.PolicyError) as refused:
            parse_policies(json.dumps(document), "policies.yaml")
        assert not acting(str(refused.value))
