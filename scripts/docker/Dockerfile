# The toolkit with its tested versions, for one machine with or without GPUs. docs/install.md says how to use it.
FROM python:3.14-slim-bookworm

# The default, PyPI, has CUDA libraries that need driver 580 and 6 GB. CPU: https://download.pytorch.org/whl/cpu.
# Drivers from 525 on: https://download.pytorch.org/whl/cu126, with TORCH_VERSION=2.14.1+cu126.
ARG TORCH_INDEX=https://pypi.org/simple
ARG TORCH_VERSION=

# DeepSpeed compiles its operators on first use.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends build-essential=12.9 \
    && rm -rf /var/lib/apt/lists/*

WORKDIR /opt/raft
ENV PIP_NO_CACHE_DIR=1 DS_BUILD_OPS=0
COPY constraints.txt ./
RUN version="${TORCH_VERSION:-$(sed -n 's/^torch==\([^ ;]*\).*/\1/p' constraints.txt)}" \
    && sed -i "s/^torch==.*/torch==$version/" constraints.txt \
    && pip install --index-url "$TORCH_INDEX" --extra-index-url https://pypi.org/simple "torch==$version"
COPY setup.py pyproject.toml README.md LICENSE ./
COPY data ./data
COPY raft ./raft
COPY scripts ./scripts
RUN pip install --constraint constraints.txt '.[language,serve]'

# Runs, models and the cache of the Hugging Face hub are written below /runs.
RUN useradd --create-home --uid 1000 raft && mkdir /runs && chown raft /runs
USER 1000
WORKDIR /runs
ENV HF_HOME=/runs/output_models/.huggingface
ENTRYPOINT ["raft"]
CMD ["--help"]
