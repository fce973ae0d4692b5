"""Describe a PostgreSQL collation whose version has changed, and the SQL statements that repair its indexes."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CollationChange:
    """A collation that may now sort differently than when its indexes were built. All names are quoted for SQL.

    Attributes:
        collation: The collation's name, or an empty string for the database's default collation.
        indexes: The indexes to rebuild, or None if any index of the database may use the collation.
    """

    database: str
    collation: str
    recorded_version: str
    actual_version: str
    indexes: tuple[str, ...] | None = None

    @property
    def statements(self) -> list[str]:
        """The SQL statements that rebuild the affected indexes, and then record the collation's new version.

        The version is recorded last, because that only silences PostgreSQL's warning.
        """
        if self.indexes is None:
            statements = [f"REINDEX DATABASE {self.database};"]
        else:
            statements = [f"REINDEX INDEX {index};" for index in self.indexes]
        if self.collation:
            return [*statements, f"ALTER COLLATION {self.collation} REFRESH VERSION;"]
        return [*statements, f"ALTER DATABASE {self.database} REFRESH COLLATION VERSION;"]

    @property
    def text(self) -> str:
        """A message that names the collation's old and new version, and warns that text indexes may be wrong."""
        subject = f"the collation {self.collation}" if self.collation else "the default collation"
        return (
            f"{subject} of the database {self.database} was recorded with version {self.recorded_version}, "
            f"but the server now has version {self.actual_version}, "
            "so indexes on text may miss rows or admit duplicates"
        )

    @property
    def remedy(self) -> str:
        """Instructions for the operator, with the SQL statements that rebuild the affected indexes."""
        statements = ", ".join(f"`{statement}`" for statement in self.statements)
        return f"Connect to {self.database} as an administrator, and run these statements one at a time: {statements}"

    def __str__(self) -> str:
        return f"{self.text}. {self.remedy}"
