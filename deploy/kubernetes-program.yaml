# Your own program in pods with one GPU each. It needs your image, and a Secret named gossip: docs/reference/clusters.md
apiVersion: v1
kind: Service
metadata:
  name: gossip
  labels: {app: gossip}
spec:
  clusterIP: None # no server and no balancing: it gives each pod a name, gossip-0.gossip and so on
  publishNotReadyAddresses: true
  selector: {app: gossip}
  ports:
    - {name: gossip, port: 7700}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gossip
  labels: {app: gossip}
spec:
  serviceName: gossip
  replicas: 4
  podManagementPolicy: Parallel # nobody waits for a pod that is down
  selector:
    matchLabels: {app: gossip}
  template:
    metadata:
      labels: {app: gossip}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: true # as process 1, the program would ignore SIGTERM
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        # Always, the default, would let the group read the keys at the second start. Such keys are refused.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: my-program # with gossip, your program in /app, and its dependencies
          imagePullPolicy: IfNotPresent
          workingDir: /data # the volume, so that the program's files outlive the pod
          env:
            - {name: HOME, value: /data}
            - {name: USER, value: gossip} # PyTorch asks for a name, and the image may have none for user 1000
            - {name: NUMBA_CACHE_DIR, value: /data/kernels}
            - {name: PYTHONUNBUFFERED, value: "1"}
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          command: [sh, -c]
          # The first pod begins the swarm, the others join it there. A pod that comes back has another address and the
          # same name, so it is the name that they tell each other. Write your command after -- in the last line.
          args:
            - |
              case $POD in
                *-0) set -- ;;
                *) set -- --join gossip-0.gossip:7700 ;;
              esac
              exec gossip run "$@" --secret /secret/swarm --listen 7700 --advertise "$POD.gossip:7700" --stay \
                -- python /app/train.py
          ports:
            - {name: gossip, containerPort: 7700}
          resources:
            requests: {cpu: "3", memory: 12Gi}
            limits: {memory: 12Gi, nvidia.com/gpu: "1"}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: temporary, mountPath: /tmp}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - {name: temporary, emptyDir: {}}
        - {name: shared-memory, emptyDir: {medium: Memory}} # the default 64 MB are too few for a DataLoader's workers
        - name: secret
          secret: {secretName: gossip, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {app: gossip}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
