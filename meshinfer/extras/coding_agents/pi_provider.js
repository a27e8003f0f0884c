// This extension of pi adds the mesh as a provider for one run. pi.py sets PI_MESH_PROVIDER.
export default function (pi) {
  pi.registerProvider("meshinfer", JSON.parse(process.env.PI_MESH_PROVIDER));
}
