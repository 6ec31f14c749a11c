# Build from the root of the repository: docker build -f deploy/Dockerfile -t murmura:0.13.0 .
FROM python:3.11-slim-bookworm AS build

# An index with a CPU-only torch makes the image several gigabytes smaller; see deploy/README.md.
ARG PIP_EXTRA_INDEX_URL=""
ARG EXTRAS="huggingface quantization"
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1

RUN python -m venv /opt/murmura
ENV PATH=/opt/murmura/bin:$PATH
WORKDIR /src

# Dependencies change less often than the source, so they get their own layer.
COPY pyproject.toml constraints.txt ./
RUN python -c "import sys, tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
print(*project['dependencies'], *(each for extra in sys.argv[1].split() for each in project['optional-dependencies'][extra]), sep='\n')" "$EXTRAS" > wanted.txt \
    && pip install -c constraints.txt -r wanted.txt

COPY README.md ./
COPY protocols ./protocols
COPY swarm ./swarm
COPY moe ./moe
COPY node ./node
COPY murmura ./murmura
# The package links to these for `murmura help`.
COPY docs ./docs
COPY examples ./examples
COPY CHANGELOG.md ./
COPY deploy/README.md ./deploy/
RUN pip install -c constraints.txt --no-deps .


FROM python:3.11-slim-bookworm

# The user owns the state directory, so that it also owns a new volume mounted there.
RUN useradd --system --uid 10001 --user-group --no-create-home --shell /usr/sbin/nologin murmura \
    && install -d -o murmura -g murmura -m 0700 /var/lib/murmura /run/murmura
COPY --from=build /opt/murmura /opt/murmura
# GKE mounts NVIDIA's driver at /usr/local/nvidia, and expects the image to search there.
ENV PATH=/opt/murmura/bin:$PATH:/usr/local/nvidia/bin \
    LD_LIBRARY_PATH=/usr/local/nvidia/lib64 \
    PYTHONDONTWRITEBYTECODE=1 \
    HF_HOME=/var/lib/murmura/huggingface \
    MURMURA_STATE_DIR=/var/lib/murmura/node \
    MURMURA_RUNTIME_DIR=/run/murmura/node \
    MURMURA_LISTEN=/ip4/0.0.0.0/tcp/4001
USER 10001:10001
EXPOSE 4001/tcp
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=60s --timeout=20s --start-period=120s CMD ["murmura", "status"]
ENTRYPOINT ["murmura"]
CMD ["run"]
