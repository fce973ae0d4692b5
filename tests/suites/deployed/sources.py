"""The kinds of dataset. Each stores the rows `(id, at)` of the plain twin in its own way, and reads them back."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime


@dataclass(frozen=True)
class Table:
    """A table.

    Attributes:
        insert: the statement that adds one row, with the parameters `id` and `at`.
        columns: the expressions that give the two back in a query.
        copies: how often each row is written.
    """

    name: str
    insert: str
    columns: str = "id, ts"
    copies: int = 1

    def write(self, project, row_id, at):
        project.sql(self.insert, {"id": row_id, "at": at})

    def read(self, project):
        return _query(project, f"SELECT {self.columns} FROM {self.name}")


@dataclass(frozen=True)
class Collection:
    name: str
    collection: str
    time_field: str
    copies = 1

    def write(self, project, row_id, at):
        with project.mongo() as database:
            database[self.collection].insert_one({"_id": row_id, self.time_field: at})

    def read(self, project):
        row_id = "regexp_extract(_id, '[0-9]+')"  # a query shows it as Extended JSON
        return _query(project, f'SELECT {row_id}, "{self.time_field}" FROM {self.name}')


@dataclass(frozen=True)
class Files:
    """Files under the prefix of the dataset's name, in units of a day."""

    name: str
    copies = 1

    def write(self, project, row_id, at):
        """S3 cannot backdate an object. The ledger can: it remembers the age of a file whose class has changed."""
        bucket = project.files_bucket
        key = f"{self.name}/{row_id}"
        body = at.isoformat().encode()
        etag = project.s3().put_object(Bucket=bucket, Key=key, Body=body)["ETag"].strip('"')
        project.ledger(
            """INSERT INTO tiering.object
                   (bucket, object_key, dataset, begin_at, etag, size_bytes, created_at, storage_class)
               VALUES (%s, %s, %s, date_trunc('day', %s, 'UTC'), %s, %s, %s, 'STANDARD')""",
            (bucket, key, self.name, at, etag, len(body), at),
        )

    def read(self, project):
        return [(row_id, at) for row_id, at, _ in self.read_with_classes(project)]

    def read_with_classes(self, project):
        s3 = project.s3()
        bucket = project.files_bucket
        for item in s3.list_objects_v2(Bucket=bucket, Prefix=f"{self.name}/")["Contents"]:
            body = s3.get_object(Bucket=bucket, Key=item["Key"])["Body"].read()
            yield int(item["Key"].rpartition("/")[2]), _parse_time(body.decode()), item["StorageClass"]


def _query(project, statement):
    return [(int(row_id), _parse_time(at)) for row_id, at in project.ok("query", statement, "--json").json["rows"]]


def _parse_time(text):
    at = datetime.fromisoformat(text)
    return at if at.tzinfo else at.replace(tzinfo=UTC)
