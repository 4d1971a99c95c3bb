# The sequencer job, and every other command of totalorder: docker build -f docker/job.Dockerfile -t totalorder .
FROM python:3.14-slim-trixie

RUN apt-get update \
    && apt-get install -y --no-install-recommends gcc libc6-dev openjdk-25-jre-headless tini \
    && rm -rf /var/lib/apt/lists/*

WORKDIR /opt/totalorder
COPY constraints.txt pyproject.toml README.md ./
# Install the dependencies first: they change less often than the code and make up most of the image.
RUN pip install --no-cache-dir -c constraints.txt setuptools Cython \
    && python -c "import tomllib; p = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
extras = [r for e in ('jobs', 'spark', 'relay', 'filter', 'msk', 'cdc', 'registry') \
for r in p['optional-dependencies'][e] if not r.startswith('totalorder')]; \
print('\n'.join(p['dependencies'] + extras))" > requirements.txt \
    && pip install --no-cache-dir --no-build-isolation -c constraints.txt -r requirements.txt

# All folders that pyproject.toml lists.
COPY totalorder ./totalorder
COPY sequencer ./sequencer
COPY streaming ./streaming
COPY sinks ./sinks
COPY bench ./bench
COPY conf ./conf
COPY setup.py ./
# pip also succeeds if a module cannot be compiled, so check the result.
RUN pip install --no-cache-dir --no-build-isolation --no-deps . \
    && python -I -c "from importlib import import_module; from totalorder._native import MODULES, is_compiled; \
assert all(is_compiled(import_module(name)) for name in MODULES), 'a module was not compiled'"

# Download the jars at build time and verify them against the lock file, so that the job does not have to fetch them.
ENV TOTALORDER_CACHE=/opt/totalorder/cache
RUN python -m totalorder.jars spark fastfs

RUN useradd --create-home --uid 1000 totalorder \
    && mkdir /checkpoints /tables \
    && chown totalorder /checkpoints /tables
USER 1000
WORKDIR /home/totalorder
VOLUME /checkpoints

# tini forwards SIGTERM to the job, which finishes its batch and stops.
ENTRYPOINT ["tini", "--", "totalorder"]
CMD ["sequence"]
