# A replica set with one member. controller.py passes on the user's roles.
[ -e /data/db/key ] || head -c 300 /dev/urandom | base64 > /data/db/key
chmod 600 /data/db/key
send() {
  until python -c "import os, pymongo; pymongo.MongoClient(directConnection=True).admin.command($1)"; do sleep 2; done
}
if [ ! -e /data/db/WiredTiger ]; then
  {
    send '"replSetInitiate", {"_id": "mongo", "members": [{"_id": 0, "host": "mongo-0.mongo-svc.tiering-stores.svc.cluster.local"}]}'
    send '"createUser", "tiering", pwd=os.environ["PASSWORD"], roles=os.environ["ROLES"].split()'
    touch /data/db/has-user
  } &
fi
exec mongod --replSet mongo --keyFile /data/db/key --bind_ip_all --wiredTigerCacheSizeGB 0.5 --quiet
