# Each revision has another password and another command, and records its starts in the volume.
apiVersion: v1
kind: Secret
metadata:
  name: database
stringData:
  password: {{ randAlphaNum 12 | quote }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: pages
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Service
metadata:
  name: wiki
spec:
  type: NodePort
  selector: {app: wiki}
  ports: [{port: 80}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: wiki
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: wiki
spec:
  selector: {matchLabels: {app: wiki}}
  template:
    metadata: {labels: {app: wiki}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: wiki
          image: busybox
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "echo v{{ .Release.Revision }} $password >>/data/starts; sleep 9999"]
          envFrom: [{secretRef: {name: database}}]
          volumeMounts: [{name: pages, mountPath: /data}]
      volumes: [{name: pages, persistentVolumeClaim: {claimName: pages}}]
