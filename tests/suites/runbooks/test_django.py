"""The code of docs/optional/django.md in a real Django project, against the same project on plain tables."""

import re

import pytest
from dotenv import set_key
from psycopg2.extensions import parse_dsn

from tests.suites.runbooks.pages import Shell, code_block
from tests.support.servers.lake_service import running_lake_service
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation

pytestmark = pytest.mark.slow

PAGE = "../optional/django"
MODELS = code_block(PAGE, "Set it up", "python")
READ = code_block(PAGE, "Read", "python")
WRITE = code_block(PAGE, "Write", "python")
PLAIN_SETTINGS = """
from settings import *
for database in DATABASES.values():
    database["OPTIONS"] = {"options": "-c search_path=plain"}
"""
FILL = """
from datetime import UTC, datetime, timedelta
from shop.models import Customer, Order
customers = Customer.objects.bulk_create(Customer(name=name) for name in ("Ada", "Bo", "业"))
times = [datetime(year, month, 1, tzinfo=UTC) for year, month in ((2025, 1), (2025, 2), (2026, 3), (2026, 6))]
Order.objects.bulk_create(
    Order(customer=customers[n % 3], total=f"{n}.25", created_at=times[n // 10] + timedelta(hours=n)) for n in range(40)
)
"""
"""Orders 1 to 20 become cold, 21 to 30 warm, and the rest stay hot."""
EVERY_ROW = "print(list(orders.order_by('pk', 'created_at').values_list().iterator()))"
DELETE_CUSTOMER = """
from django.db import IntegrityError
from shop.models import Customer
try:
    Customer.objects.get(name="Ada").delete()
except IntegrityError:
    print("protected")
"""
RENAMING = """
from pathlib import Path
from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = [("shop", next(Path(__file__).parent.glob("0002*.py")).stem)]
    operations = [
        migrations.RenameField("order", "code", "token"),
        migrations.RenameField("order", "customer", "buyer"),
        migrations.RenameField("order", "buyer", "customer"),
        migrations.AlterField("order", "token", models.UUIDField(null=True)),
        migrations.RenameField("order", "token", "code"),
    ]
"""
ATTEMPT = """
from django.db import DatabaseError, transaction
from django.db.models import Count
for statement in {statements!r}:
    try:
        with transaction.atomic("history"):
            print("result:", eval(statement))
    except DatabaseError as error:
        print("result:", getattr(error.__cause__, "pgcode", "DatabaseError"))
"""


class Project(Installation):
    def django(self, arguments, settings):
        shell = Shell(self.directory, prepared=False)
        return shell.run(f"python -m django {arguments} --settings {settings}").out

    def run(self, code, settings="settings"):
        (self.directory / "code_to_run.py").write_text(code)
        return self.django("shell --verbosity 0 --command 'exec(open(\"code_to_run.py\").read())'", settings)

    def assert_same(self, code):
        assert self.run(code) == self.run(code, "plain_settings")

    def attempt(self, *statements):
        """Evaluate each statement after the page's reads, and return its value or its SQLSTATE."""
        return re.findall("(?m)^result: (.*)", self.run(READ + ATTEMPT.format(statements=statements)))

    def add_key(self, key):
        policy = self.directory / "deployments/policies.yaml"
        policy.write_text(policy.read_text().replace("key: [id]", f"key: [id], {key}"))
        self.ok("install", "--at", NOW)

    def write_code(self):
        login = parse_dsn(self.setting("hot_pg_url"))
        database = {name.upper(): login.get(name, "") for name in ("host", "port", "user", "password")}
        database |= {"ENGINE": "django.db.backends.postgresql", "NAME": login["dbname"]}
        settings = f"INSTALLED_APPS = ['shop']\nDATABASES = {{'default': {database!r}}}\n"
        (self.directory / "settings.py").write_text(settings + code_block(PAGE, "Add the connection", "python"))
        (self.directory / "plain_settings.py").write_text(PLAIN_SETTINGS)
        (self.directory / "shop").mkdir()
        (self.directory / "shop/__init__.py").touch()
        (self.directory / "shop/models.py").write_text(MODELS)


@pytest.fixture
def project(fresh_settings, tmp_path):
    policy = tmp_path / "deployments/policies.yaml"
    settings = without_mongo(fresh_settings).model_copy(update={"policies": policy})
    project = Project.configured(settings, tmp_path)
    policy.write_text(code_block(PAGE, "Set it up", "yaml"))
    project.write_code()
    project.sql("CREATE EXTENSION postgres_fdw; CREATE SCHEMA plain")
    project.django("makemigrations shop", "settings")
    for name in ("settings", "plain_settings"):
        project.django("migrate", name)
        project.run(FILL, name)
    project.ok("install", "--at", NOW)
    with running_lake_service(settings) as service:
        set_key(tmp_path / ".env", "TIERING_LAKE_SERVICE_LISTEN", service.address)
        project.ok("install", "--at", NOW)
        project.move("orders", "hot-to-warm", "warm-to-cold")
        yield project


def test_django_reads_and_saves_rows_of_every_tier_as_in_a_plain_table(project):
    units = project.ok("explain", "orders", "--json").json["units"]
    assert {unit["tier"] for unit in units} >= {"warm", "cold"}
    assert project.attempt("Order.objects.count()", "orders.count()") == ["10", "40"]
    project.assert_same(READ + EVERY_ROW)

    assert project.attempt("order.save(using='default')") == ["23505"]
    project.add_key("late: replace")
    saves = [READ.replace("pk=7", f"pk={key}") + WRITE for key in (7, 27, 37)]
    project.assert_same("".join(saves) + EVERY_ROW)
    assert project.attempt("orders.filter(total=25).count()") == ["3"]

    project.move("orders", "merge")
    assert project.attempt("Order.objects.count()") == ["10"]
    project.assert_same(READ + EVERY_ROW)

    project.assert_same(READ + "Order.objects.filter(pk__gt=30).delete()\n" + DELETE_CUSTOMER)


def test_the_limits_that_the_page_names(project):
    read_only = ("order.save()", "order.delete()", "order.customer.save()", "orders.select_for_update().get(pk=37)")
    assert project.attempt(*read_only) == ["55000", "55000", "25006", "25006"]
    assert project.attempt("list(orders.annotate(Count('customer')))") == ["42803"]
    assert project.attempt(
        "order.save(using='default', update_fields=['total'])",
        "Order.objects.filter(pk=7).update(total=1)",
        "Order.objects.filter(pk=7).delete()[0]",
    ) == ["DatabaseError", "0", "0"]
    project.add_key("late: replace")
    project.run(READ + WRITE)
    assert project.attempt("Order.objects.filter(pk=7).delete()[0]") == ["1"]
    project.assert_same(READ + EVERY_ROW)

    models = project.directory / "shop/models.py"
    models.write_text(models.read_text().replace("default=timezone.now", "auto_now_add=True"))
    assert project.attempt("order.save(using='default')", "orders.filter(pk=7).count()") == ["23505", "1"]


def test_migrations_pass_and_an_account_is_deleted_as_the_error_says(project):
    models = project.directory / "shop/models.py"
    text = models.read_text().replace("models.PROTECT", "models.CASCADE")
    models.write_text(
        text.replace(
            "class Order(models.Model):",
            "class Order(models.Model):\n    code = models.UUIDField(null=True, unique=True)",
        )
    )
    project.django("makemigrations shop", "settings")
    (project.directory / "shop/migrations/0003_rename.py").write_text(RENAMING)
    for name in ("settings", "plain_settings"):
        project.django("migrate shop 0002", name)
    project.ok("install", "--at", NOW)
    for name in ("settings", "plain_settings"):
        project.django("migrate", name)
    project.ok("install", "--at", NOW)

    refusal = project.run(
        DELETE_CUSTOMER.replace("except IntegrityError:", "except IntegrityError as error:\n    print(error)")
    )
    project.add_key(re.search("add `(cascade: .*?)`", refusal)[1])
    project.assert_same(DELETE_CUSTOMER)
    project.ok("run", "--dataset", "orders", "--at", NOW)
    project.assert_same(READ.replace("pk=7", "pk=8") + EVERY_ROW)
