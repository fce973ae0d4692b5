ARG TIERING

# Every store runs from our own image, which has the embedded servers.
FROM ${TIERING} AS servers
USER root
RUN ln -s /opt/tiering/servers/*/bin /opt/servers
ENV PATH=$PATH:/opt/servers
WORKDIR /data

# It holds a pod's namespaces.
FROM ${TIERING} AS pause
ENTRYPOINT ["sleep", "infinity"]
