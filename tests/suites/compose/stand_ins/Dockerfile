# Stand-ins with the embedded servers, and with the users, volumes, stop signals and first starts of the real images.
ARG BASE
ARG TIERING
FROM ${TIERING} AS tiering

FROM ${BASE} AS servers
COPY --from=tiering /opt/tiering/servers /opt/tiering/servers
RUN ln -s /opt/tiering/servers/*/bin /opt/servers
ENV PATH=$PATH:/opt/servers

FROM servers AS postgres
COPY --from=tiering /usr/lib/locale /usr/lib/locale
RUN groupadd -g 999 postgres && useradd -r -u 999 -g 999 -d /var/lib/postgresql postgres \
    && install -d -o 999 -g 999 -m 1777 /var/lib/postgresql && install -d -o 999 -g 999 -m 3777 /var/run/postgresql
# The real image's programs have this socket directory compiled in.
ENV LANG=en_US.utf8 PGDATA=/var/lib/postgresql/18/docker PGHOST=/var/run/postgresql
COPY postgres.sh /usr/local/bin/docker-entrypoint.sh
VOLUME /var/lib/postgresql
STOPSIGNAL SIGINT
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["postgres"]

FROM servers AS mongo
COPY node /opt/node
COPY mongosh /opt/mongosh
RUN groupadd -g 999 mongodb && useradd -r -u 999 -g 999 -d /data/db mongodb && install -d -o 999 -g 999 /data/db /data/configdb
ENV HOME=/data/db PATH=$PATH:/opt/node/bin:/opt/mongosh/node_modules/.bin GLIBC_TUNABLES=glibc.pthread.rseq=0
COPY mongo.sh /usr/local/bin/docker-entrypoint.sh
VOLUME /data/db /data/configdb
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["mongod"]

# The real entry point leaves root only if the command is redis-server, and ours is a shell.
FROM servers AS redis
RUN install -d -o 999 -g 999 /data
WORKDIR /data
ENTRYPOINT ["sh", "-c", "umask 077 && exec \"$@\"", "sh"]

FROM ${BASE} AS seaweedfs
RUN apt-get update && apt-get install --yes --no-install-recommends wget && install -d -o 1000 -g 1000 /data
COPY weed /usr/bin/weed
VOLUME /data
WORKDIR /data
ENTRYPOINT ["setpriv", "--reuid=1000", "--regid=1000", "--clear-groups", "weed", "-logtostderr=true"]

# Our image has the same Prefect. Its own settings must not stand in for those of the Compose file.
FROM tiering AS prefect
USER root
ENV HOME=/root
WORKDIR /opt/prefect
ENTRYPOINT ["env", "-u", "PREFECT_HOME", "-u", "PREFECT_UI_STATIC_DIRECTORY", "-u", "PREFECT_LOGGING_EXTRA_LOGGERS"]
