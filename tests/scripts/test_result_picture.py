from scripts.result_picture import PICTURE, svg


def test_the_picture_is_up_to_date() -> None:
    assert PICTURE.read_text(encoding="utf-8") == svg(), "run: python -m scripts.result_picture"
