# Mounts the other regions' settings for the guard, the mirror, the monitor and the sweep, which waits for the mirror.
- op: add
  path: /spec/template/spec/volumes/-
  value: {name: regions, secret: {secretName: regions}}
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: regions, mountPath: /etc/regions, readOnly: true}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: TIERING_REGIONS_DIR, value: /etc/regions}
