"""uv installs in place of pip, and gets pip's settings."""

import os
import socket
import zipfile

import pytest

from scripts.install import install, pip_settings, uv_variables

PIP_CONF = """\
[install]
cert = /etc/clinic ca.pem
proxy = http://proxy.example:3128
index-url = https://pip.example/simple
extra-index-url =
    https://a.example/simple
    https://b.example/simple
find-links = /replaced
"""


def test_uv_gets_the_settings_of_pip_unless_it_has_its_own(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    (tmp_path / "pip.conf").write_text(PIP_CONF, encoding="utf-8")
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    monkeypatch.setenv("PIP_FIND_LINKS", f"{tmp_path} {tmp_path}/missing https://c.example")
    monkeypatch.setenv("PIP_QUIET", "1")  # which also silences `pip config list`
    monkeypatch.setenv("UV_DEFAULT_INDEX", "https://uv.example/simple")
    expected = {
        "SSL_CERT_FILE": "/etc/clinic ca.pem",
        "HTTPS_PROXY": "http://proxy.example:3128",
        "UV_DEFAULT_INDEX": "https://uv.example/simple",
        "UV_INDEX": "https://a.example/simple https://b.example/simple",
        "UV_FIND_LINKS": f"{tmp_path},https://c.example",
    }
    variables = uv_variables(pip_settings())
    assert {name: variables.get(name) for name in expected} == expected


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.parametrize("dead", ["PIP_EXTRA_INDEX_URL", "PIP_INDEX_URL"])
def test_an_index_that_cannot_be_reached_is_skipped(tmp_path, monkeypatch, capfd, dead):
    pytest.importorskip("uv")
    name = "tiny-1-py3-none-any.whl"
    (tmp_path / "tiny").mkdir()
    (tmp_path / "tiny/index.html").write_text(f'<a href="{name}">{name}</a>')
    with zipfile.ZipFile(tmp_path / "tiny" / name, "w") as wheel:
        wheel.writestr("tiny-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1")
    for variable in list(os.environ):
        if variable.startswith(("PIP_", "UV_")) or variable.lower().endswith("_proxy"):
            monkeypatch.delenv(variable)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        variables = {
            "PIP_CONFIG_FILE": os.devnull,
            "UV_NO_CONFIG": "1",
            "UV_NO_CACHE": "1",
            "UV_HTTP_RETRIES": "0",
            "PIP_INDEX_URL": tmp_path.as_uri(),
            "PIP_EXTRA_INDEX_URL": tmp_path.as_uri(),
            dead: f"http://user:secret@127.0.0.1:{closed.getsockname()[1]}/simple",
        }
        for variable, value in variables.items():
            monkeypatch.setenv(variable, value)
        assert install(["--dry-run", "tiny"]) == 0
    assert "secret" not in capfd.readouterr().out
