"""A file of IDs is read as people save it, or refused without quoting it."""

import pytest

from tiering.erasure.id_list import parse_id_list


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text", ["007\n张三", "\r\n007 \r\n\r\n\xa0张三\t\r\n", '"007",,\r"张三",,\r,,\r', ";007\n;张三\n"]
)
def test_saved_forms_give_the_same_ids(text, encoding):
    assert parse_id_list(text.encode(encoding)) == ["007", "张三"]


@pytest.mark.parametrize(
    "line",
    [
        "user_id",
        "E-Mail",
        "March requests",
        "#list",
        "```",
        "<b>u7</b>",
        "u7,u8",
        "u7\tAnn",
        "4.7E+15",
        "47.0",
        "'007",
        "u\u200b7",
    ],
)
def test_a_doubtful_line_is_refused_by_its_number(line):
    with pytest.raises(ValueError, match="line 2") as caught:
        parse_id_list(f"\n{line}\nu9\n".encode())
    assert line not in str(caught.value)


@pytest.mark.parametrize("text", ["rider_ref\nann@example.org", "Kundennummer\n7\n8", "email\nann"])
def test_a_header_is_refused_whatever_the_column_is_called(text):
    with pytest.raises(ValueError, match="line 1 looks like a header"):
        parse_id_list(text.encode())


@pytest.mark.parametrize("text", ["ann", "ann\nbob\nu7"])
def test_ids_can_be_plain_words(text):
    assert parse_id_list(text.encode()) == text.split()


@pytest.mark.parametrize("data", [b"", b" \n", "张三".encode("gbk"), "u7\nu8".encode("utf-16-le")])
def test_an_empty_or_undecodable_file_is_refused(data):
    with pytest.raises(ValueError, match=r"no ID|UTF-8"):
        parse_id_list(data)
