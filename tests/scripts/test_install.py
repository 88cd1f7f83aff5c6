"""Where uv installs in place of pip, it gets pip's settings."""

import os

from scripts.install import pip_settings, uv_variables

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
