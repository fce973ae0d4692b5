"""`python -m tests.lake_service.fuzz ROUNDS SEED`: damage valid input. A parser accepts it or raises Refusal."""

import random
import re
import sys
from collections import Counter

from tiering.lake_service.plan import scram, statements, wire

DECLARE = 'DECLARE c1 CURSOR FOR\nSELECT f1, f2 FROM t."-10_100" WHERE ((files <> $1::text))'
PROBE = 'DECLARE c1 CURSOR FOR\nSELECT f1 FROM "t probe"."-10_100" WHERE ((scan IS DISTINCT FROM $1::text))'
FILE_LIST = "0 50 s3://lake/a\n50 150 s3://lake/b"
STARTUP = wire.PROTOCOL_VERSION.to_bytes(4) + wire.strings("user", "tiering", "")
PIECES = [*(bytes([byte]) for byte in b"'\"\\()$;-09 \n\0\xff"), b"$9$", b"$1$", b"9" * 5000, "²٣".encode()]
PIECES += [b" AND ", b" OR ", b" = ", b" f1", b" f3", b" LIMIT 1", b" ORDER BY f1", b"\xff" * 4, b"9" * 11]


def bind(*values):
    encoded = (b"\xff" * 4 if text is None else len(text.encode()).to_bytes(4) + text.encode() for text in values)
    return bytes(4) + len(values).to_bytes(2) + b"".join(encoded) + bytes(2)


def parse(content):
    statement = statements.parse_statement(text := wire.decode_text(content), [FILE_LIST, "5"])
    if isinstance(statement, statements.Declare) and statement.scan:
        where = re.sub(r"'[^']*'", "''", text.partition(" WHERE ")[2])
        assert not re.search(r"[( ]f[0-9]+[) ]|[^)]$", where), "it accepted what PostgreSQL does not check again"


def verify(content):
    exchange = scram.ScramExchange(scram.MECHANISM, "n,,n=,r=a", b"", bytes(32))
    assert exchange.verify(wire.decode_text(content), "secret") is None


SAMPLES = [
    (parse, f"{PROBE} AND ((f2 = E'a''\\\\ and more'::text)) AND (((-5) = f1))".encode()),
    (parse, f"{PROBE} AND ((f2 = ($2::integer + 1))) AND ((f1 = ANY ('{{7,NULL}}'::bigint[])))".encode()),
    (parse, f"{DECLARE} AND ((scan IS DISTINCT FROM $2::text))".encode()),
    (parse, b"FETCH 1000 FROM c1"),
    (parse, b"ROLLBACK TO SAVEPOINT s2; RELEASE SAVEPOINT s2"),
    (lambda content: statements.parse_statement(DECLARE, [wire.decode_text(content)]), FILE_LIST.encode()),
    (wire.read_bind, bind(FILE_LIST, None)),
    (wire.read_parse, wire.strings("", DECLARE) + bytes(2)),
    (wire.read_startup, STARTUP),
    (lambda content: scram.ScramExchange(scram.MECHANISM, wire.decode_text(content), b"", bytes(32)), b"n,,n=,r=abc"),
    (verify, f"c=biws,r=a{'0' * 32},p={'A' * 43}=".encode()),
]


def mutate(content, chance):
    for _ in range(chance.randint(1, 3)):
        at = chance.randint(0, len(content))
        piece = chance.choice([b"", chance.randbytes(1), *chance.sample(PIECES, 3), content[at // 2 : at]])
        content = content[:at] + piece + content[at + chance.choice([0, 0, 1, 4]) :]
    return content


def fuzz(rounds, seed):
    chance = random.Random(seed)
    counts = Counter()
    for _ in range(rounds):
        read, sample = chance.choice(SAMPLES)
        content = mutate(sample, chance)
        try:
            read(content)
            counts["accepted"] += 1
        except wire.Refusal:
            counts["refused"] += 1
        except Exception as exc:
            raise AssertionError(content) from exc
    return counts


if __name__ == "__main__":
    print(fuzz(*map(int, sys.argv[1:])))
