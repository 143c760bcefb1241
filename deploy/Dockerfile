# The repair service. Build it in the repository's root, and give each build a new tag:
#   docker build --file deploy/Dockerfile --tag dccache:1 .
FROM rust:1.100-slim-trixie AS rust

FROM python:3.13.7-trixie AS build
COPY --from=rust /usr/local/cargo /usr/local/cargo
COPY --from=rust /usr/local/rustup /usr/local/rustup
ENV CARGO_HOME=/usr/local/cargo RUSTUP_HOME=/usr/local/rustup PATH=/usr/local/cargo/bin:$PATH
COPY . /source
RUN pip wheel --no-deps --wheel-dir /wheels /source

FROM python:3.13.7-slim-trixie
COPY --from=build /wheels /wheels
RUN pip install --no-index --no-cache-dir /wheels/*.whl
USER 999
ENTRYPOINT ["dccache"]
