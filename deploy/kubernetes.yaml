# A swarm of pods. It needs the image that deploy/Containerfile makes, and a Secret named gossip: docs/reference/clusters.md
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
          image: gossip # as you have pushed it: REGISTRY/gossip
          imagePullPolicy: IfNotPresent
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          command: [sh, -c]
          # The first pod begins the swarm, the others join it there. A pod that comes back has another address and the
          # same name, so it is the name that they tell each other.
          args:
            - |
              case $POD in
                *-0) set -- mnist-mlp ;;
                *) set -- --join gossip-0.gossip:7700 ;;
              esac
              exec gossip node "$@" --secret /secret/swarm --listen 7700 --advertise "$POD.gossip:7700" --stay
          ports:
            - {name: gossip, containerPort: 7700}
          resources:
            requests: {cpu: "1", memory: 512Mi}
            limits: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: gossip, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {app: gossip}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
