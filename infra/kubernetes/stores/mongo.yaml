apiVersion: mongodbcommunity.mongodb.com/v1
kind: MongoDBCommunity
metadata: {name: mongo}
spec:
  type: ReplicaSet
  members: 3
  version: 8.0.38
  security: {authentication: {modes: [SCRAM]}}
  users:
    - name: tiering
      db: admin
      passwordSecretRef: {name: tiering, key: MONGO_PASSWORD}
      scramCredentialsSecretName: tiering
      roles:
        - {name: readWriteAnyDatabase, db: admin}
        - {name: dbAdminAnyDatabase, db: admin} # for restores
        - {name: clusterMonitor, db: admin}
        - {name: backup, db: admin}
  statefulSet: # the operator's defaults are 500 MB of memory and 10 GB of disk
    spec:
      template:
        spec:
          containers:
            - name: mongod
              # This turns off TCMalloc's per-CPU caches, with which MongoDB 8 refuses to start on some new kernels.
              env: [{name: GLIBC_TUNABLES, value: glibc.pthread.rseq=1}]
              resources: {requests: {cpu: 500m, memory: 2Gi}, limits: {cpu: "2", memory: 4Gi}}
      volumeClaimTemplates: # cannot be changed once the set exists
        - metadata: {name: data-volume}
          spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
