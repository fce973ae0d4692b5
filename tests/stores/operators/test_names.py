"""The names of operators in the settings."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering import errors
from tiering.model.operators import parse_operator
from tiering.settings import load_settings

LABELS = st.from_regex(r"[a-z][a-z0-9-]{0,9}", fullmatch=True)
CONTEXTS = st.text("az09@:/._-", max_size=20)
"""Those of EKS are ARNs, and those of kubeadm have an @."""


@pytest.mark.slow
@given(LABELS, LABELS, CONTEXTS)
def test_operator_name_is_parsed(place, name, context):
    inside = parse_operator(f"cnpg:{place}/{name}{'@' * bool(context)}{context}")
    assert (inside.place, inside.name, inside.context) == (place, name, context)
    in_china = parse_operator(f"arn:aws-cn:rds:{place}:123456789012:cluster:{name}")
    assert (in_china.place, in_china.name) == (place, name)


@pytest.mark.parametrize("name", ["postgres", "opstree:a/b", "cnpg:a/..", "arn:aws:rds:us-east-1:123456789012:db:one"])
def test_invalid_name_is_rejected_with_the_valid_forms(name, tmp_path):
    (file := tmp_path / ".env").write_text(f"TIERING_HOT_PG_OPERATOR={name}\nTIERING_REDIS_OPERATOR=\n")
    with pytest.raises(errors.SettingsError, match=r"HOT_PG_OPERATOR .*write cnpg:namespace/name") as caught:
        load_settings(file)
    assert "REDIS" not in str(caught.value)
