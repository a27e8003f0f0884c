// The browser's database, for what would fill the local storage: images (images.js) and unsent files (drafts.js).

let database = null;

/** Run `act(store)`, and return the result of the request that it returns. Rejects if the storage is full or unavailable. */
export async function transact(mode, act) {
  database ??= new Promise((resolve, reject) => {
    const request = indexedDB.open("meshinfer");
    request.onupgradeneeded = () => request.result.createObjectStore("images");
    Object.assign(request, { onsuccess: () => resolve(request.result), onerror: reject });
  });
  const transaction = (await database).transaction("images", mode);
  const request = act(transaction.objectStore("images"));
  return new Promise((resolve, reject) => Object.assign(transaction, { oncomplete: () => resolve(request.result), onabort: reject }));
}
