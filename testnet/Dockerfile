# The image for peers. testnet/image.py creates its build context, including requirements.txt:
#
#   python -m testnet image build                                    # or by hand:
#   python -m testnet image context | docker build --tag p2pfl-torrent:mine -
#
# Uses no features of buildx, which not every client has. Downloads only from package indexes and
# Debian's archive; with wheels in the wheelhouse, it needs neither.
ARG BASE_IMAGE=python:3.14-slim

FROM ${BASE_IMAGE} AS build
# This index has torch for CPUs. PyPI's torch for Linux contains CUDA, which is gigabytes.
# It is no mirror of PyPI, so only torch itself comes from there.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
COPY wheelhouse/ /tmp/wheelhouse/
COPY requirements.txt constraints.txt /tmp/
# Compile all modules now, on all cores: otherwise a peer takes three times as long to start.
RUN python3 -m venv /opt/venv; \
    install="/opt/venv/bin/python -m pip install --no-cache-dir --no-compile"; \
    install="$install --disable-pip-version-check --constraint /tmp/constraints.txt"; \
    if ls /tmp/wheelhouse/*.whl >/dev/null 2>&1; then \
        install="$install --no-index --find-links /tmp/wheelhouse"; \
    else \
        $install --no-deps --index-url "$TORCH_INDEX" torch; \
    fi && $install --requirement /tmp/requirements.txt \
    && { /opt/venv/bin/python -m compileall -q -j 0 /opt/venv/lib >/dev/null || true; }

FROM ${BASE_IMAGE}
# On a GPU, torch builds Triton's driver while it runs, with a C compiler and Python's headers.
ARG CUDA=no
RUN [ "$CUDA" = no ] || { \
    headers=$(python3 -c 'import sysconfig; print(sysconfig.get_paths()["include"])'); \
    missing=$(command -v gcc >/dev/null || echo gcc libc6-dev; \
        [ -e "$headers/Python.h" ] || echo python3-dev); \
    [ -z "$missing" ] \
    || { apt-get update && apt-get install -y --no-install-recommends $missing; } \
    || echo "Warning: this image lacks" $missing "and apt failed, so some models cannot train" \
        "on a GPU. Give --base an image that has these packages."; \
    rm -rf /var/lib/apt/lists/*; }
COPY --from=build /opt/venv /opt/venv
ENV PATH=/opt/venv/bin:/usr/local/bin:/usr/bin:/bin PYTHONPATH=/opt/p2pfl-torrent \
    PYTHONUNBUFFERED=1 HOME=/tmp
COPY packages/ /opt/p2pfl-torrent/
# A volume at /state takes over the mode of this folder.
RUN python -m compileall -q /opt/p2pfl-torrent && mkdir -m 1777 /state
# A user without files in the image.
USER 10001:10001
WORKDIR /tmp
CMD ["python", "-m", "p2pfl_torrent", "--help"]
