# The repair service. Give each build a new tag:
#   make wheel && docker build --file deploy/Dockerfile --tag dccache:1 dist
FROM python:3.13.7-slim-trixie
COPY *-abi3-*.whl /wheels/
RUN pip install --no-index --no-cache-dir /wheels/*.whl
USER 999
ENTRYPOINT ["dccache"]
