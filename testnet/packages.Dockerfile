# Adds a user's packages to the image for peers: python -m testnet image build --package NAME
ARG BASE_IMAGE

FROM ${BASE_IMAGE}
# Packages such as torchvision must come from the same index as torch, whose version stays.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
USER 0:0
COPY wheelhouse/ /tmp/wheelhouse/
COPY packages.txt /tmp/
RUN pip="python -m pip --disable-pip-version-check --no-cache-dir"; \
    from="--extra-index-url $TORCH_INDEX"; \
    if ls /tmp/wheelhouse/*.whl >/dev/null 2>&1; then from="--no-index --find-links /tmp/wheelhouse"; fi; \
    $pip list --format freeze | grep '^torch==' >/tmp/kept.txt \
    && $pip install $from --constraint /tmp/kept.txt --requirement /tmp/packages.txt \
    && rm -r /tmp/wheelhouse
USER 10001:10001
