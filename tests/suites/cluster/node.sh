#!/usr/bin/env bash
# Runs a Kubernetes node inside the namespaces that node.py makes, in its directory. When this script ends, the kernel
# ends every process of the node, and removes its mounts, interfaces and firewall rules.
set -eu
hostname node
mount -t tmpfs tmpfs /run
mkdir -p lib varlog log pki sysctl cni volumes
mount --bind lib /var/lib
mount --bind varlog /var/log
# The kubelet would write these machine-wide sysctls. It gets private files with the values that it wants.
for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  name=${pair%=*}
  echo "${pair#*=}" > "sysctl/${name##*/}"
  mount --bind "sysctl/${name##*/}" "/proc/sys/$name"
done
mount --make-rshared / # unshare made them private first, so nothing reaches the machine's mounts

ip link set lo up
ip link add node0 type bridge
ip address add "$NODE_IP/24" dev node0
ip link set node0 up
ip route add 10.96.0.0/16 dev node0    # the services' range; there is no default route
echo 1 > /proc/sys/net/ipv4/ip_forward # of this network namespace

# Usage: make_login NAME SUBJECT
make_login() {
  openssl req -x509 -newkey rsa:2048 -nodes -keyout "pki/$1.key" -out "pki/$1.crt" -subj "$2" -days 30 \
    -CA pki/ca.crt -CAkey pki/ca.key -addext basicConstraints=CA:FALSE \
    -addext "subjectAltName=IP:$NODE_IP,IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:node"
  cat > "$1.conf" << END
apiVersion: v1
kind: Config
current-context: node
contexts: [{name: node, context: {cluster: node, user: $1}}]
clusters: [{name: node, cluster: {server: "https://$NODE_IP:6443", certificate-authority: $PWD/pki/ca.crt}}]
users: [{name: $1, user: {client-certificate: $PWD/pki/$1.crt, client-key: $PWD/pki/$1.key}}]
END
}
if [ ! -e node.conf ]; then
  openssl req -x509 -newkey rsa:2048 -nodes -keyout pki/ca.key -out pki/ca.crt -subj /CN=ca -days 30 \
    -addext keyUsage=critical,digitalSignature,keyCertSign # as in a real cluster; Python requires it
  openssl genrsa -out pki/accounts.key 2048
  make_login admin /O=system:masters/CN=admin
  make_login node /O=system:nodes/CN=system:node:node
fi

cat > containerd.toml << END
version = 2
root = "$PWD/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "pause:local"
  restrict_oom_score_adj = true # a negative score needs CAP_SYS_RESOURCE, which root may lack
  disable_hugetlb_controller = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "$CNI_PLUGINS"
    conf_dir = "$PWD/cni"
END
cat > cni/10-pods.conflist << END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipMasq": false,
  "ipam": {"type": "host-local", "dataDir": "/run/ipam", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat > kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: $NODE_IP
authentication: {x509: {clientCAFile: $PWD/pki/ca.crt}}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
cgroupRoot: /$CGROUP
systemReserved: {cpu: "$(($(getconf _NPROCESSORS_ONLN) - 2))"} # pods get two CPUs on every machine, and fill them
clusterDNS: [$NODE_IP]
clusterDomain: cluster.local
resolvConf: ""
protectKernelDefaults: true # fail rather than write the machine's sysctls
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
evictionHard: {memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
volumePluginDir: /var/lib/volume-plugins
END
cat > Corefile << END
cluster.local:53 in-addr.arpa:53 {
  bind $NODE_IP
  kubernetes cluster.local in-addr.arpa {
    kubeconfig $PWD/admin.conf node
    pods insecure
  }
}
.:53 {
  bind $NODE_IP
  template ANY ANY {
    rcode NXDOMAIN
  }
}
END

# Usage: start NAME COMMAND...
start() { "${@:2}" > "log/$1.log" 2>&1 & }
start etcd etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
start containerd containerd --config containerd.toml
start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$NODE_IP" --bind-address "$NODE_IP" \
  --service-cluster-ip-range 10.96.0.0/16 --authorization-mode Node,RBAC --client-ca-file pki/ca.crt \
  --tls-cert-file pki/admin.crt --tls-private-key-file pki/admin.key --kubelet-preferred-address-types InternalIP \
  --kubelet-client-certificate pki/admin.crt --kubelet-client-key pki/admin.key \
  --service-account-issuer https://kubernetes.default.svc --service-account-key-file pki/accounts.key \
  --service-account-signing-key-file pki/accounts.key
until kubectl get --raw /readyz > /dev/null 2>&1; do sleep 1; done
start controllers kube-controller-manager --kubeconfig admin.conf --leader-elect=false --secure-port 0 \
  --service-account-private-key-file pki/accounts.key --root-ca-file pki/ca.crt --flex-volume-plugin-dir /var/lib/volume-plugins
start scheduler kube-scheduler --kubeconfig admin.conf --leader-elect=false --secure-port 0
start kubelet kubelet --config kubelet.yaml --kubeconfig node.conf --node-ip "$NODE_IP" --hostname-override node
# The zeros keep it from writing the machine's conntrack sysctls.
start proxy kube-proxy --kubeconfig admin.conf --proxy-mode iptables --cluster-cidr 10.244.0.0/24 --hostname-override node \
  --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 --oom-score-adj 0
start coredns coredns -conf Corefile
start stand-ins "$PYTHON" -P "$(dirname "$0")/stand_ins/controller.py"
wait
