from scripts.command_line_reference import PAGE, main, markdown


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == markdown(), (
        "run: python scripts/command_line_reference.py"
    )
    assert main(["--check"]) == 0
