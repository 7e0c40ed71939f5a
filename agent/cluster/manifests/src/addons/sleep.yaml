# `kubectl exec -it sleep-0 -- sh` opens a shell in the cluster. A StatefulSet gives the pod a fixed name, and replaces
# it if its node fails.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: sleep, namespace: default}
spec:
  serviceName: sleep
  selector: {matchLabels: {app: sleep}}
  template:
    metadata: {labels: {app: sleep}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: sleep
        image: alpine:3.22
        # The tools are downloaded. Without internet, the pod has only those of busybox.
        command: [sh, -c, "apk add --no-cache bind-tools curl iproute2 iputils tcpdump; exec sleep infinity"]
        resources:
          requests: {cpu: 1m, memory: 8Mi}
          limits: {memory: 64Mi}
